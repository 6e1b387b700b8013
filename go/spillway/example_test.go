package spillway_test

import (
	"context"
	"errors"
	"log"
	"net/http"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"spillway.example/go/spillway"
	"spillway.example/go/spillwayv1"
)

var client *spillway.Client

func ExampleProducer_Produce() {
	ctx := context.Background()
	producer := client.Producer(spillway.ProducerConfig{})
	record := spillway.Record{Destination: "billing", Tenant: "acme", Key: "user-1", Payload: []byte(`{"total": 12}`)}
	err := producer.Produce(ctx, record, func(_ spillway.Receipt, err error) {
		if err != nil {
			log.Print("not stored: ", err)
		}
	})
	if err := errors.Join(err, producer.Close(ctx)); err != nil {
		log.Fatal(err)
	}
}

func ExampleClient_Consume() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	err := client.Consume(ctx, spillway.ConsumerConfig{Destination: "crm", Concurrency: 50}, func(ctx context.Context, m *spillway.Message) error {
		request, _ := http.NewRequestWithContext(ctx, "POST", "https://crm.example/events", strings.NewReader(string(m.Payload)))
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return spillway.Down(err, 0)
		}
		response.Body.Close()
		switch status := response.StatusCode; {
		case status == http.StatusTooManyRequests:
			return spillway.Throttled(errors.New(response.Status), time.Minute)
		case status == http.StatusBadRequest:
			return spillway.Reject(errors.New(response.Status))
		case status >= 300:
			return errors.New(response.Status)
		}
		return nil
	})
	if err != nil {
		log.Print(err)
	}
}

func ExampleClient_Admin() {
	request := &spillwayv1.PauseDeliveryRequest{Destination: "crm", Reason: "maintenance"}
	if _, err := client.Admin().PauseDelivery(context.Background(), request); err != nil {
		log.Fatal(err)
	}
}
