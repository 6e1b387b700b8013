// Worker does with the Go client what tests/go/worker.py does with the Python client, and is described there.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"os/signal"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"go.opentelemetry.io/otel"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"

	"spillway.example/go/spillway"
)

type options struct {
	Address, Destination string
	Concurrency, Credit  int
	Limit                float64
}

var input = bufio.NewReader(os.Stdin)

func seconds(count float64) time.Duration { return time.Duration(count * float64(time.Second)) }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	var o options
	check(json.Unmarshal([]byte(os.Args[1]), &o))
	otel.SetTracerProvider(sdktrace.NewTracerProvider())
	client, err := spillway.NewClient(spillway.Config{Addresses: []string{o.Address}})
	check(err)
	defer client.Close()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	config := spillway.ConsumerConfig{Destination: o.Destination, Concurrency: o.Concurrency, Prefetch: o.Credit,
		HandlerTimeout: seconds(o.Limit), DrainTimeout: time.Hour}
	check(client.Consume(ctx, config, handle))
}

func handle(ctx context.Context, m *spillway.Message) error {
	fmt.Printf("%s@%d\n", m.Payload, m.Attempt)
	switch kind, argument, _ := strings.Cut(string(m.Payload), ":"); kind {
	case "hold":
		input.ReadString('\n')
	case "work":
		count, _ := strconv.ParseFloat(argument, 64)
		time.Sleep(seconds(count))
	case "hang":
		select {}
	case "exit":
		runtime.Goexit()
	case "kill":
		os.Exit(1)
	case "trace":
		_, span := otel.Tracer("").Start(ctx, "job")
		fmt.Printf("%s sampled=%t\n", span.SpanContext().TraceID(), span.SpanContext().IsSampled())
	}
	return ctx.Err()
}
