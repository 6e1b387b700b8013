package webhook_test

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"time"

	"spillway.example/go/webhook"
)

// `spillway secret rotate DESTINATION` makes a secret. Keep yours out of the source.
const secret = "whsec_YW4gZXhhbXBsZSwgYW5kIG5vIHNlY3JldA=="

func Example() {
	verifier, err := webhook.NewVerifier(webhook.Config{Secrets: []string{secret}})
	if err != nil {
		log.Fatal(err)
	}
	handler := verifier.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		delivery := webhook.FromContext(r.Context())
		fmt.Printf("%s of %s: %s\n", delivery.ID, delivery.Tenant, delivery.Body)
		w.WriteHeader(http.StatusNoContent)
	}))

	// A server would call http.ListenAndServe with the handler.
	forged := dispatched(`{"total": 42}`)
	forged.Header.Set("Webhook-Id", "order-2")
	for _, request := range []*http.Request{dispatched(`{"total": 42}`), forged} {
		response := httptest.NewRecorder()
		handler.ServeHTTP(response, request)
		fmt.Println(response.Code)
	}
	// Output:
	// order-1 of acme: {"total": 42}
	// 204
	// 401
}

// dispatched returns a request as the dispatcher signs it.
func dispatched(body string) *http.Request {
	now := fmt.Sprint(time.Now().Unix())
	key, _ := base64.StdEncoding.DecodeString(strings.TrimPrefix(secret, "whsec_"))
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte("order-1." + now + "." + body))
	request := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(body))
	request.Header.Set("Spillway-Tenant", "acme")
	request.Header.Set("Webhook-Id", "order-1")
	request.Header.Set("Webhook-Timestamp", now)
	request.Header.Set("Webhook-Signature", "v1,"+base64.StdEncoding.EncodeToString(mac.Sum(nil)))
	return request
}
