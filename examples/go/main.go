// A service in Go that reads the orders of a Python service, and sends a payment for each.
//
//	go run . localhost:9092
//
// See docs/guides/other-languages.md.
package main

import (
	"context"
	"crypto/sha256"
	"encoding/json/v2"
	"fmt"
	"log"
	"os"
	"os/signal"
	"path"
	"strings"
	"syscall"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Event has the fields of the Python classes Placed, Cancelled and Paid.
type Event struct {
	Type  string `json:"type"`
	Order int    `json:"order"`
}

// handled has the ids of the handled events. A real service stores them in the transaction of its changes.
var handled = map[string]bool{}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: payments HOST:PORT")
	}
	client, err := connect(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	for {
		fetches := client.PollFetches(ctx) // from now on, the client may commit the records of the last poll
		if ctx.Err() != nil {
			return
		}
		if err := fetches.Err(); err != nil {
			log.Print(err)
		}
		for record := range fetches.RecordsAll() {
			if err := handle(client, record); err != nil {
				log.Fatal(err) // it is not committed, so the next process gets it again
			}
		}
	}
}

func connect(address string) (*kgo.Client, error) {
	return kgo.NewClient(
		kgo.SeedBrokers(address),
		kgo.ConsumerGroup("payments"),
		kgo.ConsumeTopics("orders"),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
	)
}

func identify(r *kgo.Record) string {
	id := fmt.Sprintf("%s/%d/%d/%d", r.Topic, r.Partition, r.Offset, r.Timestamp.UnixMilli())
	for _, header := range r.Headers {
		value := string(header.Value)
		if !strings.HasPrefix(value, r.Topic+"/") {
			continue
		}
		if header.Key == "outbox-id" {
			id = value
			break
		}
		if header.Key == "rb-resent-from" {
			id = path.Dir(value)
		}
	}
	return fmt.Sprintf("%x", sha256.Sum256(fmt.Appendf(nil, "%q%q%q", id, r.Key, r.Value)))
}

func handle(client *kgo.Client, r *kgo.Record) error {
	var event Event
	if err := json.Unmarshal(r.Value, &event); err != nil {
		return err
	}
	id := identify(r)
	if event.Type != "placed" || handled[id] {
		return nil
	}
	value, err := json.Marshal(Event{Type: "paid", Order: event.Order})
	if err != nil {
		return err
	}
	err = client.ProduceSync(context.Background(), &kgo.Record{
		Topic:   "payments",
		Key:     r.Key,
		Value:   value,
		Headers: []kgo.RecordHeader{{Key: "outbox-id", Value: []byte("payments/" + id)}},
	}).FirstErr()
	handled[id] = err == nil
	return err
}
