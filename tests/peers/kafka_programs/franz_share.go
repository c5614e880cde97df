// A share consumer of topic t in group g. It releases offset 1 once, rejects offset 2 and accepts
// the rest. It keeps the second delivery of offset 1 for 6 s by renewing its lock. It prints the
// offset and the delivery count of four deliveries.
//
// Usage: franz_share ADDRESS
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	client, err := kgo.NewClient(kgo.SeedBrokers(os.Args[1]), kgo.ConsumeTopics("t"), kgo.ShareGroup("g"))
	check(err)
	defer client.Close()
	for seen := 0; seen < 4; {
		fetches := client.PollFetches(ctx)
		check(fetches.Err())
		for _, record := range fetches.Records() {
			fmt.Printf("%d:%d\n", record.Offset, record.DeliveryCount())
			seen++
			switch {
			case record.Offset == 1 && record.DeliveryCount() == 1:
				record.Ack(kgo.AckRelease)
			case record.Offset == 2:
				record.Ack(kgo.AckReject)
			case record.DeliveryCount() > 1:
				for range 30 {
					record.Ack(kgo.AckRenew)
					check(client.FlushAcks(ctx))
					time.Sleep(200 * time.Millisecond)
				}
				record.Ack(kgo.AckAccept)
			default:
				record.Ack(kgo.AckAccept)
			}
		}
	}
}
