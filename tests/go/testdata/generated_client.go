// Calls `spillway web` through the package that oapi-codegen makes of the OpenAPI file. See generated_client.py.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"strings"

	"generated/api"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	ctx := context.Background()
	client := must(api.NewClientWithResponses(os.Args[1], api.WithRequestEditorFn(func(_ context.Context, request *http.Request) error {
		request.Header.Set("Authorization", "Bearer "+os.Getenv("SPILLWAY_TOKEN"))
		return nil
	})))

	create := api.CreateDestinationRequest{Destination: api.Destination{Name: "orders"}}
	destination := must(client.CreateDestinationWithResponse(ctx, create)).JSON200.Destination
	destination.Policy.Ttl = new("1h")
	updated := must(client.UpdateDestinationWithResponse(ctx, api.UpdateDestinationRequest{Destination: destination}))
	fmt.Println("ttl", *updated.JSON200.Destination.Policy.Ttl)

	refused := must(client.CreateDestinationWithResponse(ctx, create))
	fmt.Println("refused", refused.StatusCode(), refused.JSONDefault.Error.Code)

	sent := must(client.SendWithResponse(ctx, nil, api.SendRequest{Records: []api.ProduceRecord{
		{Destination: "orders", Message: api.Message{Text: new("text")}},
		{Destination: "orders", Message: api.Message{Payload: new([]byte("bytes"))}},
		{Destination: "orders", Message: api.Message{Json: new(json.RawMessage(`{"n":1}`))}},
	}}))
	one := must(client.SendOneWithBodyWithResponse(ctx, "orders", nil, "text/plain", strings.NewReader("body")))
	fmt.Println("sent", len(sent.JSON200.Receipts), one.JSON200.Duplicate)

	for _, outcome := range []api.Outcome{api.OUTCOMEACK, api.OUTCOMEACK, api.OUTCOMEACK, api.OUTCOMEREJECT} {
		got := must(client.ReceiveWithResponse(ctx, api.ReceiveRequest{Destination: "orders"})).JSON200.Messages[0]
		settled := must(client.SettleWithResponse(ctx, api.SettleRequest{Handles: []string{got.Handle}, Outcome: &outcome}))
		fmt.Println("got", *got.Message.Text, got.Attempt, len(settled.JSON200.Errors))
	}

	lines := must(client.RedriveDeadLettersWithResponse(ctx, api.RedriveDeadLettersRequest{Destination: "orders"}))
	var progress api.RedriveDeadLettersResult
	for line := range strings.Lines(string(lines.Body)) {
		must(0, json.Unmarshal([]byte(line), &progress))
	}
	fmt.Println("redriven", progress.Redriven, progress.Done)
}
