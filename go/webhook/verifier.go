// Package webhook verifies the requests that Spillway's dispatcher sends to a receiver.
//
// The dispatcher signs by Standard Webhooks 1.0 (standardwebhooks.com), with HMAC-SHA256 or Ed25519. Wrap your handler in
// [Verifier.Middleware], or call [Verifier.Verify] in it. The package needs only the standard library.
package webhook

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"
)

const (
	defaultTolerance    = 5 * time.Minute
	defaultBodyBytesMax = 10 << 20 // above the largest body, which is 8 MiB from a mapping
)

// The errors of [Verifier.Verify] wrap one of these. None repeats a secret or a part of the request.
var (
	ErrHeader    = errors.New("webhook: a header is missing or malformed")
	ErrTimestamp = errors.New("webhook: the timestamp is too far from this machine's clock")
	ErrSignature = errors.New("webhook: no signature matches a secret")
	ErrTooLarge  = errors.New("webhook: the body is too large")
	ErrRead      = errors.New("webhook: the body could not be read")
)

// Config says which requests a [Verifier] accepts.
type Config struct {
	// Secrets has signing secrets ("whsec_…") or Ed25519 public keys ("whpk_…"). A signature of any one is enough, so list the old
	// and the new one during a rotation.
	Secrets []string
	// Tolerance is how far a request's timestamp may be from now, in both directions. The default is five minutes.
	Tolerance time.Duration
	// BodyBytesMax limits a body, both before and after decompression. The default is 10 MiB.
	BodyBytesMax int
}

// A Verifier checks requests. It is safe for concurrent use.
type Verifier struct {
	keys         []key
	tolerance    time.Duration
	bodyBytesMax int
	now          func() time.Time
}

// NewVerifier returns a verifier, or an error that names the field at fault.
func NewVerifier(config Config) (*Verifier, error) {
	switch {
	case len(config.Secrets) == 0:
		return nil, errors.New("webhook: Secrets is empty; give at least one")
	case config.Tolerance < 0:
		return nil, fmt.Errorf("webhook: Tolerance is %v; it must not be negative", config.Tolerance)
	case config.BodyBytesMax < 0:
		return nil, fmt.Errorf("webhook: BodyBytesMax is %d; it must not be negative", config.BodyBytesMax)
	}
	v := &Verifier{
		tolerance:    cmp.Or(config.Tolerance, defaultTolerance),
		bodyBytesMax: cmp.Or(config.BodyBytesMax, defaultBodyBytesMax),
		now:          time.Now,
	}
	for i, secret := range config.Secrets {
		k, err := parseKey(secret)
		if err != nil {
			return nil, fmt.Errorf("webhook: Secrets[%d] %w", i, err)
		}
		v.keys = append(v.keys, k)
	}
	return v, nil
}

// Verify reads the request's body, and returns the delivery if one of the secrets signed it. It undoes the dispatcher's compression,
// so nothing may read or decompress the body before.
//
// Respond to an error with [Status]. A 400 would make the message a dead letter.
func (v *Verifier) Verify(r *http.Request) (*Delivery, error) {
	// A full stop in the id would let the signed parts be shifted. The dispatcher escapes it.
	id := r.Header.Get("Webhook-Id")
	if id == "" || strings.Contains(id, ".") {
		return nil, malformed("Webhook-Id")
	}
	timestamp := r.Header.Get("Webhook-Timestamp")
	seconds, err := strconv.ParseUint(timestamp, 10, 40)
	if err != nil {
		return nil, malformed("Webhook-Timestamp")
	}
	signatures := parseSignatures(r.Header.Get("Webhook-Signature"))
	if len(signatures) == 0 {
		return nil, malformed("Webhook-Signature")
	}
	delivery, err := parseDelivery(r.Header)
	if err != nil {
		return nil, err
	}
	delivery.Timestamp = time.Unix(int64(seconds), 0)
	if v.now().Sub(delivery.Timestamp).Abs() > v.tolerance {
		return nil, ErrTimestamp
	}

	prefix := id + "." + timestamp + "."
	signed, err := v.read(prefix, cmp.Or[io.Reader](r.Body, http.NoBody))
	if err != nil {
		return nil, err
	}
	delivery.Encoding = r.Header.Get("Content-Encoding")
	// A message with an encoding of its own is signed as it is sent. What the dispatcher compresses is signed before that.
	if !matches(v.keys, signatures, signed) {
		if delivery.Encoding != "gzip" {
			return nil, ErrSignature
		}
		signed, err = v.gunzip(prefix, signed[len(prefix):])
		if errors.Is(err, ErrTooLarge) {
			return nil, err
		}
		if err != nil || !matches(v.keys, signatures, signed) {
			return nil, ErrSignature
		}
		delivery.Encoding = ""
	}
	delivery.Body = signed[len(prefix):]
	return delivery, nil
}

// read returns the prefix followed by the body, which is the text that is signed.
func (v *Verifier) read(prefix string, body io.Reader) ([]byte, error) {
	signed := bytes.NewBufferString(prefix)
	_, err := signed.ReadFrom(http.MaxBytesReader(nil, io.NopCloser(body), int64(v.bodyBytesMax)))
	if tooLarge, ok := errors.AsType[*http.MaxBytesError](err); ok {
		return nil, fmt.Errorf("%w: over %d bytes", ErrTooLarge, tooLarge.Limit)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrRead, err)
	}
	return signed.Bytes(), nil
}

func (v *Verifier) gunzip(prefix string, compressed []byte) ([]byte, error) {
	body, err := gzip.NewReader(bytes.NewReader(compressed))
	if err != nil {
		return nil, err
	}
	return v.read(prefix, body)
}

func malformed(header string) error {
	return fmt.Errorf("%w: %s", ErrHeader, header)
}
