package webhook

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"strconv"
)

type contextKey struct{}

// Middleware passes only verified requests to next, and responds to the others with [Status] and the error's text, which operators
// see in the message's attempts.
//
// In next, [FromContext] returns the delivery, and the request's body reads [Delivery.Body].
func (v *Verifier) Middleware(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		delivery, err := v.Verify(r)
		if err != nil {
			http.Error(w, err.Error(), Status(err))
			return
		}
		r = r.Clone(context.WithValue(r.Context(), contextKey{}, delivery))
		r.Body = io.NopCloser(bytes.NewReader(delivery.Body))
		r.ContentLength = int64(len(delivery.Body))
		r.Header.Set("Content-Length", strconv.Itoa(len(delivery.Body)))
		if delivery.Encoding == "" {
			r.Header.Del("Content-Encoding")
		}
		next.ServeHTTP(w, r)
	})
}

// FromContext returns the delivery of a request that passed [Verifier.Middleware], or else nil.
func FromContext(ctx context.Context) *Delivery {
	delivery, _ := ctx.Value(contextKey{}).(*Delivery)
	return delivery
}

// Status returns the HTTP status for an error of [Verifier.Verify].
//
//   - 413 for [ErrTooLarge]: the dispatcher halves a batch, and makes a single message a dead letter.
//   - 408 for [ErrRead]: it retries.
//   - 401 for the others: it parks the messages until the secret or the clock is corrected.
func Status(err error) int {
	switch {
	case errors.Is(err, ErrTooLarge):
		return http.StatusRequestEntityTooLarge
	case errors.Is(err, ErrRead):
		return http.StatusRequestTimeout
	}
	return http.StatusUnauthorized
}
