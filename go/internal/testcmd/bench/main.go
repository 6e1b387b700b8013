//go:build unix

// Bench produces or consumes at full speed, as bench/roles/throughput.py does with the Python client:
//
//	bench produce|consume COUNTERS-FD RESULT-FILE OPTIONS-FILE
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"log"
	"os"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"spillway.example/go/spillway"
	"spillway.example/go/spillwayv1"
)

const (
	batch = 256 // messages between two looks at the counters
	tick  = time.Millisecond
)

type job struct {
	Addresses    []string
	Queues       [][3]string // destination, tenant, key
	PayloadBytes int         `json:"payload_bytes"`
	Outstanding  int64
	Credit       int
	Cells        map[string]int // places in counters
	counters     []byte         // shared with the other processes
}

func main() {
	var j job
	check(json.Unmarshal(must(os.ReadFile(os.Args[4])), &j))
	j.counters = must(syscall.Mmap(must(strconv.Atoi(os.Args[2])), 0, 8*j.Cells["CELLS"], syscall.PROT_READ|syscall.PROT_WRITE,
		syscall.MAP_SHARED))
	client := must(spillway.NewClient(spillway.Config{Addresses: j.Addresses}))
	defer client.Close()
	role := map[string]func(*spillway.Client) map[string]int64{"produce": j.produce, "consume": j.consume}[os.Args[1]]
	check(os.WriteFile(os.Args[3], must(json.Marshal(role(client))), 0o644))
}

// produce sends to the queues in turn until STOP. It waits while too many messages are not settled.
func (j *job) produce(client *spillway.Client) map[string]int64 {
	ctx := context.Background()
	produced, settled, stop := j.cell("PRODUCED"), j.cell("SETTLED"), j.cell("STOP")
	payload := make([]byte, j.PayloadBytes)
	rand.Read(payload)
	var failed atomic.Int64
	done := func(_ spillway.Receipt, err error) {
		if err != nil {
			failed.Add(1)
		} else {
			produced.Add(1)
		}
	}
	producer := client.Producer(spillway.ProducerConfig{})
	for sent := int64(0); stop.Load() == 0; {
		if sent-settled.Load() > j.Outstanding {
			time.Sleep(tick)
			continue
		}
		for range batch {
			queue := j.Queues[sent%int64(len(j.Queues))]
			check(producer.Produce(ctx, spillway.Record{Destination: queue[0], Tenant: queue[1], Key: queue[2], Payload: payload}, done))
			sent++
		}
	}
	check(producer.Close(ctx))
	return map[string]int64{"produced": produced.Load(), "failed": failed.Load()}
}

// consume acknowledges every message until FINISH, with one handler as in Python. A message counts as settled when its acknowledgement is confirmed.
func (j *job) consume(client *spillway.Client) map[string]int64 {
	delivered, settled, refused, finish := j.cell("DELIVERED"), j.cell("SETTLED"), j.cell("REFUSED"), j.cell("FINISH")
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		for finish.Load() == 0 {
			time.Sleep(20 * tick)
		}
		cancel()
	}()
	config := spillway.ConsumerConfig{Destination: "*", Concurrency: 1, Prefetch: j.Credit, OnSettled: func(_ *spillway.Message, _ spillwayv1.Outcome, err error) {
		if err != nil {
			refused.Add(1)
		} else {
			settled.Add(1)
		}
	}}
	j.cell("READY_CONSUMER").Store(1)
	check(client.Consume(ctx, config, func(context.Context, *spillway.Message) error {
		delivered.Add(1)
		return nil
	}))
	return map[string]int64{"delivered": delivered.Load(), "settled": settled.Load()}
}

func (j *job) cell(name string) *atomic.Int64 {
	place, ok := j.Cells[name]
	if !ok {
		log.Fatalf("there is no cell %s", name)
	}
	return (*atomic.Int64)(unsafe.Pointer(&j.counters[8*place]))
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
