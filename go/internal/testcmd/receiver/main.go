// Receiver accepts webhooks that are signed with one of the secrets in its arguments, for tests/go/test_webhook.py.
//
// It prints its URL, and then each delivery as a line of JSON. It rejects the body "reject", and ends with its standard input.
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"sync"

	"spillway.example/go/webhook"
)

func main() {
	verifier, err := webhook.NewVerifier(webhook.Config{Secrets: os.Args[1:]})
	if err != nil {
		log.Fatal(err)
	}
	var printing sync.Mutex
	server := httptest.NewServer(verifier.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		delivery := webhook.FromContext(r.Context())
		printing.Lock()
		defer printing.Unlock()
		if err := json.NewEncoder(os.Stdout).Encode(delivery); err != nil {
			log.Fatal(err)
		}
		if string(delivery.Body) == "reject" {
			w.WriteHeader(http.StatusUnprocessableEntity)
		}
	})))
	defer server.Close()
	fmt.Println(server.URL)
	io.Copy(io.Discard, os.Stdin)
}
