// Does what outage.py does. Arguments: host, write key, count.
package main

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"

	"github.com/segmentio/analytics-go/v3"
)

type pending struct{ sync.WaitGroup }

func (p *pending) Success(analytics.Message) { p.Done() }

func (p *pending) Failure(_ analytics.Message, err error) {
	fmt.Println(err)
	p.Done()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	count, err := strconv.Atoi(os.Args[3])
	check(err)
	var events pending
	client, err := analytics.NewWithConfig(os.Args[2], analytics.Config{Endpoint: os.Args[1], Callback: &events})
	check(err)

	fmt.Println("ready")
	bufio.NewScanner(os.Stdin).Scan()
	events.Add(count)
	for number := range count {
		check(client.Enqueue(analytics.Track{UserId: "ada", Event: "Step", Properties: analytics.Properties{"number": number}}))
	}
	events.Wait()
}
