package spillway

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestAddressesAreReadAsPeopleWriteThem(t *testing.T) {
	got := addresses([]string{"n1, n2:80\tn3", "https://lb.example/", "::1", "[::1]", "[::1]:90", "10.0.0.1"})
	want := []string{"n1:7070", "n2:80", "n3:7070", "lb.example:7070", "[::1]:7070", "[::1]:7070", "[::1]:90", "10.0.0.1:7070"}
	if !slices.Equal(got, want) {
		t.Fatal(got)
	}
}

func TestBadInputNamesItsField(t *testing.T) {
	empty := filepath.Join(t.TempDir(), "empty")
	os.WriteFile(empty, nil, 0o600)
	config := func(c Config) error { _, err := NewClient(c); return err }
	files := func(f TLSFiles) error { _, err := LoadTLS(f); return err }
	c := unreachable(t)
	p := c.Producer(ProducerConfig{})
	handler := func(context.Context, *Message) error { return nil }
	for i, one := range []struct {
		field string
		err   error
	}{
		{"Addresses", config(Config{Addresses: []string{"n1:70700"}})},
		{"Token", config(Config{Token: "two words"})},
		{"TokenFile", config(Config{Token: "a", TokenFile: empty})},
		{"TokenFile", config(Config{TokenFile: empty})},
		{"CA", files(TLSFiles{ServerName: "n1"})},
		{"CA", files(TLSFiles{CA: empty})},
		{"Key", files(TLSFiles{CA: "default", Cert: empty})},
		{"Key", p.Produce(t.Context(), Record{Destination: "d", Key: "\xff"}, nil)},
		{"Headers", p.Produce(t.Context(), Record{Destination: "d", Headers: map[string]string{"a": "\xff"}}, nil)},
		{"Payload", p.Produce(t.Context(), Record{Destination: "d", Payload: make([]byte, 4<<20)}, nil)},
		{"Destination", c.Consume(t.Context(), ConsumerConfig{}, handler)},
		{"Name", c.Consume(t.Context(), ConsumerConfig{Destination: "d", Name: "\xff"}, handler)},
		{"Concurrency", c.Consume(t.Context(), ConsumerConfig{Destination: "d", Concurrency: -1}, handler)},
	} {
		if Field(one.err) != one.field {
			t.Errorf("%d: %v does not name %s", i, one.err, one.field)
		}
	}
}

func TestATokenFileIsFollowed(t *testing.T) {
	file := filepath.Join(t.TempDir(), "token")
	os.WriteFile(file, []byte("\ufefffirst\r\n"), 0o600)
	token, err := newToken("", file)
	must(t, err)
	got := []string{token.value()}
	for _, text := range []string{"", "second\n"} {
		os.WriteFile(file, []byte(text), 0o600)
		got = append(got, token.value())
	}
	if !slices.Equal(got, []string{"first", "first", "second"}) {
		t.Fatal(got)
	}
}

func TestWithoutAClusterRecordsAreBufferedUpToTheLimit(t *testing.T) {
	p := unreachable(t).Producer(ProducerConfig{BufferBytes: 3000})
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	var outcomes []error
	record := Record{Destination: "d", Payload: make([]byte, 1000)}
	for range 2 {
		must(t, p.Produce(ended, record, func(_ Receipt, err error) { outcomes = append(outcomes, err) }))
	}
	if err := p.Produce(ended, record, nil); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	if err := p.Close(ended); !errors.Is(err, context.Canceled) || !slices.Equal(outcomes, []error{ErrClosed, ErrClosed}) {
		t.Fatal(err, outcomes)
	}
	if err := p.Produce(t.Context(), record, nil); err != ErrClosed {
		t.Fatal(err)
	}
}

// unreachable returns a client of a port that takes connections and never responds.
func unreachable(t *testing.T) *Client {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	c, err := NewClient(Config{Addresses: []string{listener.Addr().String()}, Logger: slog.New(slog.DiscardHandler)})
	must(t, err)
	t.Cleanup(func() { c.Close(); listener.Close() })
	return c
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
