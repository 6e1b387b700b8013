// Sends three events, and handles them.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"spillway.example/go/spillway"
)

func main() {
	client, err := spillway.NewClient(spillway.Config{Addresses: os.Args[1:]})
	check(err)
	defer client.Close()

	producer := client.Producer(spillway.ProducerConfig{})
	for _, text := range []string{"created", "paid", "shipped"} {
		record := spillway.Record{Destination: "example-go", Tenant: "acme", Key: "order-1", Payload: []byte(text)}
		check(producer.Produce(context.Background(), record, nil))
	}
	check(producer.Close(context.Background())) // waits until all are stored

	ctx, stop := context.WithCancel(context.Background()) // in a service: signal.NotifyContext
	check(client.Consume(ctx, spillway.ConsumerConfig{Destination: "example-go"}, func(_ context.Context, m *spillway.Message) error {
		if fmt.Printf("%s/%s: %s\n", m.Tenant, m.Key, m.Payload); string(m.Payload) == "shipped" {
			stop()
		}
		return nil // acknowledges; an error retries
	}))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
