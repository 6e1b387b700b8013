//go:build linux

// Torture makes the load of tests/torture with the Go client, and writes the history that history.py there describes:
//
//	torture LOAD produce|consume HISTORY-FILE NAME OPTIONS
//
// LOAD and OPTIONS are JSON. SIGTERM ends it as planned.
package main

import (
	"context"
	"encoding/json"
	"log"
	"math/rand/v2"
	"os"
	"os/signal"
	"syscall"
	"time"
)

type worker struct {
	// From load.py.
	Destinations      []string
	Tenants, Keys     int
	LeaseTotalSeconds float64 `json:"lease_total_seconds"`
	Outcomes          []outcome

	// From world.py.
	Addresses []string
	Seed      uint64
	PerSecond float64 `json:"per_second"`
	Count     int

	name    string
	history *history
	random  *rand.Rand
}

func main() {
	stopping, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	load, role, file, name, options := os.Args[1], os.Args[2], os.Args[3], os.Args[4], os.Args[5]
	w := &worker{name: name, history: newHistory(file, name)}
	check(json.Unmarshal([]byte(load), w))
	check(json.Unmarshal([]byte(options), w))
	w.random = rand.New(rand.NewPCG(w.Seed, 0))
	map[string]func(context.Context){"produce": w.produce, "consume": w.consume}[role](stopping)
}

func duration(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
