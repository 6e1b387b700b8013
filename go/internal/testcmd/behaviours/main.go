// Behaviours does with the Go client what tests/go/test_behaviours.py does with the Python client.
//
// Its argument is a node's address. It reads one script as JSON, and prints what became of each record.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	"spillway.example/go/spillway"
	pb "spillway.example/go/spillwayv1"
)

type script struct {
	Destination string
	Linger      float64
	Buffer      int
	Steps       []step
}

type step struct {
	Do      string
	Records []struct {
		Text, Dedup    string
		Size           int
		Delay, At, TTL float64
	}
	Outcomes []struct {
		Kind  string
		After float64
	}
}

func seconds(count float64) time.Duration { return time.Duration(count * float64(time.Second)) }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	var s script
	check(json.NewDecoder(os.Stdin).Decode(&s))
	client, err := spillway.NewClient(spillway.Config{Addresses: os.Args[1:]})
	check(err)
	defer client.Close()
	producer := client.Producer(spillway.ProducerConfig{Linger: seconds(s.Linger), BufferBytes: s.Buffer})
	ctx := context.Background()

	var mu sync.Mutex
	told, first := []string{}, make(chan struct{})
	tell := func(text string) {
		mu.Lock()
		defer mu.Unlock()
		if told = append(told, text); len(told) == 1 {
			close(first)
		}
	}
	for _, one := range s.Steps {
		switch one.Do {
		case "start":
			done := func(receipt spillway.Receipt, err error) { tell(fate(receipt, err)) }
			for _, record := range s.records(one) {
				if err := producer.Produce(ctx, record, done); err != nil {
					done(spillway.Receipt{}, err)
				}
			}
			time.Sleep(200 * time.Millisecond) // makes it likely that a request lingers by the next step
		case "first":
			<-first
		case "send":
			receipts, err := producer.Send(ctx, s.records(one)...)
			some, _ := errors.AsType[*spillway.SendError](err)
			for i := range one.Records {
				if some != nil {
					tell(fate(receipts[i], some.Errors[i]))
				} else if err != nil {
					tell(fate(spillway.Receipt{}, err))
				} else {
					tell(fate(receipts[i], nil))
				}
			}
		case "flush":
			check(producer.Flush(ctx))
		case "close":
			check(producer.Close(ctx))
		case "consume":
			check(s.consume(client, one, tell))
		}
	}
	mu.Lock()
	defer mu.Unlock()
	check(json.NewEncoder(os.Stdout).Encode(told))
}

func (s script) records(of step) (records []spillway.Record) {
	for _, one := range of.Records {
		record := spillway.Record{Destination: s.Destination, DedupID: one.Dedup, Delay: seconds(one.Delay),
			TTL: seconds(one.TTL), Payload: append([]byte(one.Text), make([]byte, one.Size)...)}
		if one.At != 0 {
			record.DeliverAt = time.Now().Add(seconds(one.At))
		}
		records = append(records, record)
	}
	return records
}

func fate(receipt spillway.Receipt, err error) string {
	switch {
	case err == nil && receipt.Duplicate:
		return "duplicate"
	case err == nil:
		return "stored"
	case errors.Is(err, spillway.ErrClosed):
		return "closed"
	}
	return "invalid " + strings.ToLower(spillway.Field(err))
}

// consume gives each delivery the next outcome.
func (s script) consume(client *spillway.Client, of step, tell func(string)) error {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	left, why := of.Outcomes, errors.New("no")
	config := spillway.ConsumerConfig{Destination: s.Destination, Concurrency: 1,
		OnSettled: func(_ *spillway.Message, _ pb.Outcome, err error) { check(err) }}
	return client.Consume(ctx, config, func(_ context.Context, m *spillway.Message) error {
		tell(fmt.Sprintf("%s@%d", m.Payload, m.Attempt))
		next := left[0]
		if left = left[1:]; len(left) == 0 {
			stop()
		}
		if next.Kind == "crash" {
			panic(why)
		}
		return map[string]error{"ack": nil, "retry": spillway.Retry(why, seconds(next.After)), "release": spillway.ErrRelease,
			"throttled": spillway.Throttled(why, seconds(next.After)), "reject": spillway.Reject(why)}[next.Kind]
	})
}
