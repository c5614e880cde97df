// A Sarama program: it prints the next COUNT values of a topic in a group, and commits them.
//
// Usage: sarama ADDRESS TOPIC GROUP COUNT
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/Shopify/sarama"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

type printer struct{ left int }

func (*printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (*printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (p *printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		fmt.Println(string(message.Value))
		session.MarkMessage(message, "")
		if p.left--; p.left == 0 {
			break
		}
	}
	session.Commit()
	return nil
}

func main() {
	count, err := strconv.Atoi(os.Args[4])
	check(err)
	config := sarama.NewConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Metadata.Retry.Max = 40 // the coordinator may still be loading
	group, err := sarama.NewConsumerGroup([]string{os.Args[1]}, os.Args[3], config)
	check(err)
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for handler := (&printer{count}); handler.left > 0; {
		check(group.Consume(ctx, []string{os.Args[2]}, handler))
		check(ctx.Err())
	}
	check(group.Close())
}
