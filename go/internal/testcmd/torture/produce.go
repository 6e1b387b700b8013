//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"spillway.example/go/spillway"
)

// produce sends to random queues at the given rate. It ends when every record has its outcome.
func (w *worker) produce(stopping context.Context) {
	client := must(spillway.NewClient(spillway.Config{Addresses: w.Addresses}))
	defer client.Close()
	producer := client.Producer(spillway.ProducerConfig{})
	next, start := map[queue]int{}, time.Now()
	for sent := 0; stopping.Err() == nil && (w.Count == 0 || sent < w.Count); sent++ {
		time.Sleep(time.Until(start.Add(duration(float64(sent) / w.PerSecond))))
		q := queue{w.Destinations[w.random.IntN(len(w.Destinations))], fmt.Sprint(w.name, "-", w.random.IntN(w.Tenants)),
			fmt.Sprint("k", w.random.IntN(w.Keys))}
		message := event{"q": q, "n": next[q]}
		record := spillway.Record{Destination: q[0], Tenant: q[1], Key: q[2], Payload: q.payload(next[q], w.random.IntN(400))}
		next[q]++
		w.history.write("sent", message)
		check(producer.Produce(context.Background(), record, func(receipt spillway.Receipt, err error) {
			if err != nil {
				w.history.write("failed", message, event{"sure": !errors.Is(err, spillway.ErrMaybeStored), "error": err.Error()})
			} else {
				w.history.write("stored", message, event{"shard": receipt.Shard, "seq": receipt.Sequence})
			}
		}))
	}
	check(producer.Close(context.Background()))
}
