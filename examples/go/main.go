// Sends three events, and handles events until none has come for a second.
package main

// The plugins are built first. Otherwise buf starts both at once, and each compiles the packages that they share.
//go:generate go build tool
//go:generate buf generate

import (
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"os"
	"time"

	pb "example/spillway/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/durationpb"
)

func consume(client pb.SimpleServiceClient) {
	for {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		got, err := client.Receive(ctx, &pb.ReceiveRequest{Destination: "example-go", Worker: "worker-1", Wait: durationpb.New(time.Second)})
		for _, one := range got.GetMessages() {
			fmt.Printf("%s/%s: %s\n", one.Tenant, one.Key, one.Message.Payload)
			_, err = client.Settle(ctx, &pb.SettleRequest{Handles: []string{one.Handle}})
		}
		cancel()
		if err != nil {
			log.Print(err) // what was not settled comes again
			time.Sleep(time.Second)
		} else if len(got.Messages) == 0 {
			return // a service would go on
		}
	}
}

func main() {
	connection, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	defer connection.Close()
	client := pb.NewSimpleServiceClient(connection)

	request := &pb.SendRequest{}
	for _, text := range []string{"created", "paid", "shipped"} {
		request.Records = append(request.Records, &pb.ProduceRecord{
			Destination: "example-go", Tenant: "acme", Key: "order-1", DedupId: rand.Text(), Message: &pb.Message{Payload: []byte(text)},
		})
	}
	if _, err := client.Send(context.Background(), request); err != nil {
		log.Fatal(err)
	}
	consume(client)
}
