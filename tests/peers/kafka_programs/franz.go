// A franz-go program: it produces COUNT records, then reads half of them in a group, commits,
// and reads the rest with a second member. It prints each value that it reads.
//
// Usage: franz ADDRESS TOPIC GROUP COUNT
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func connect(options ...kgo.Opt) *kgo.Client {
	client, err := kgo.NewClient(append(options, kgo.SeedBrokers(os.Args[1]))...)
	check(err)
	return client
}

func consume(ctx context.Context, topic, group string, count int) {
	client := connect(kgo.ConsumeTopics(topic), kgo.ConsumerGroup(group), kgo.DisableAutoCommit())
	defer client.Close()
	for count > 0 {
		fetches := client.PollRecords(ctx, count)
		check(fetches.Err())
		for _, record := range fetches.Records() {
			fmt.Println(string(record.Value))
			count--
		}
		check(client.CommitUncommittedOffsets(ctx))
	}
}

func main() {
	topic, group := os.Args[2], os.Args[3]
	count, err := strconv.Atoi(os.Args[4])
	check(err)
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()

	var records []*kgo.Record
	for number := range count {
		text := []byte(strconv.Itoa(number))
		headers := []kgo.RecordHeader{{Key: "number", Value: text}}
		records = append(records, &kgo.Record{Topic: topic, Key: text, Value: text, Headers: headers})
	}
	producer := connect()
	check(producer.ProduceSync(ctx, records...).FirstErr())
	producer.Close()

	consume(ctx, topic, group, count/2)
	consume(ctx, topic, group, count-count/2)
}
