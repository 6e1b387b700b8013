package webhook

import (
	"bytes"
	"compress/gzip"
	"crypto/ed25519"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"reflect"
	"strings"
	"testing"
	"testing/iotest"
	"time"
)

const payload = `{"n": 1}`

var (
	now                    = time.Unix(1_700_000_000, 0)
	oldKey, newKey, badKey = bytes.Repeat([]byte{1}, 24), bytes.Repeat([]byte{2}, 64), bytes.Repeat([]byte{3}, 32)
	private                = ed25519.NewKeyFromSeed(bytes.Repeat([]byte{4}, 32))
	public                 = "whpk_" + encode(private.Public().(ed25519.PublicKey))
	encode                 = base64.StdEncoding.EncodeToString
)

func secretOf(key []byte) string { return "whsec_" + encode(key) }

func sign(key []byte, text string) string {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(text))
	return "v1," + encode(mac.Sum(nil))
}

func zipped(text string) string {
	var out bytes.Buffer
	writer := gzip.NewWriter(&out)
	writer.Write([]byte(text))
	writer.Close()
	return out.String()
}

// request has a signature of the old key for one body, and carries another. Headers are pairs of name and value.
func request(signed, sent string, headers ...string) *http.Request {
	r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(sent))
	r.Header.Set("Webhook-Id", "id")
	r.Header.Set("Webhook-Timestamp", "1700000000")
	r.Header.Set("Webhook-Signature", sign(oldKey, "id.1700000000."+signed))
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	return r
}

func with(headers ...string) *http.Request { return request(payload, payload, headers...) }

func signedAt(timestamp string) *http.Request {
	return with("Webhook-Timestamp", timestamp, "Webhook-Signature", sign(oldKey, "id."+timestamp+"."+payload))
}

func verifier(t *testing.T, config Config) *Verifier {
	t.Helper()
	v, err := NewVerifier(config)
	if err != nil {
		t.Fatal(err)
	}
	v.now = func() time.Time { return now }
	return v
}

func TestVerify(t *testing.T) {
	const text, header = "id.1700000000." + payload, "Webhook-Signature"
	good, bad, asymmetric := sign(newKey, text), sign(badKey, text), encode(ed25519.Sign(private, []byte(text)))
	full, over := strings.Repeat("x", 100), strings.Repeat("x", 101)
	gzipped := func(signed, sent string) *http.Request { return request(signed, sent, "Content-Encoding", "gzip") }
	broken, bodiless := with(), request("", "")
	broken.Body, bodiless.Body = io.NopCloser(iotest.ErrReader(io.ErrUnexpectedEOF)), nil

	v := verifier(t, Config{Secrets: []string{secretOf(oldKey), secretOf(newKey), public}, BodyBytesMax: 100})
	for name, c := range map[string]struct {
		request *http.Request
		want    error
	}{
		"old secret":                 {with(), nil},
		"new secret":                 {with(header, good), nil},
		"last of eight signatures":   {with(header, strings.Repeat(bad+" ", 7)+good), nil},
		"beside unknown versions":    {with(header, "v2,AAAA ? v1,! "+good), nil},
		"Ed25519":                    {with(header, bad+" v1a,"+asymmetric), nil},
		"other secret":               {with(header, bad), ErrSignature},
		"Ed25519 of another body":    {request(payload, "{}", header, "v1a,"+asymmetric), ErrSignature},
		"short Ed25519":              {with(header, "v1a,AAAA"), ErrSignature},
		"public key as HMAC key":     {with(header, sign(private.Public().(ed25519.PublicKey), text)), ErrSignature},
		"other version":              {with(header, "v2"+good[2:]), ErrSignature},
		"beginning of a signature":   {with(header, good[:11]), ErrSignature},
		"behind too many signatures": {with(header, strings.Repeat(bad+" ", signaturesMax)+good), ErrSignature},
		"changed body":               {request(payload, payload+" "), ErrSignature},
		"changed id":                 {with("Webhook-Id", "other"), ErrSignature},
		"changed timestamp":          {with("Webhook-Timestamp", "1700000001"), ErrSignature},

		"no signature":     {with(header, ""), ErrHeader},
		"empty signature":  {with(header, "v1,"), ErrHeader},
		"no id":            {with("Webhook-Id", ""), ErrHeader},
		"shifted parts":    {request("1700000000.rest", "rest", "Webhook-Id", "id.1700000000"), ErrHeader},
		"no timestamp":     {signedAt(""), ErrHeader},
		"fraction":         {signedAt("1700000000.5"), ErrHeader},
		"negative time":    {signedAt("-1"), ErrHeader},
		"huge time":        {signedAt("9223372036854775807"), ErrHeader},
		"bad escape":       {with("Spillway-Tenant", "%zz"), ErrHeader},
		"bad number":       {with("Spillway-Attempt", "-1"), ErrHeader},
		"too large number": {with("Spillway-Shard", "4294967296"), ErrHeader},
		"bad gap":          {with("Spillway-Gap", "count=1"), ErrHeader},

		"oldest":     {signedAt("1699999700"), nil},
		"newest":     {signedAt("1700000300"), nil},
		"too old":    {signedAt("1699999699"), ErrTimestamp},
		"too new":    {signedAt("1700000301"), ErrTimestamp},
		"far future": {signedAt("1000000000000"), ErrTimestamp},

		"no body":             {bodiless, nil},
		"largest":             {request(full, full), nil},
		"too large":           {request(over, over), ErrTooLarge},
		"broken connection":   {broken, ErrRead},
		"largest, compressed": {gzipped(full, zipped(full)), nil},
		"expands too far":     {gzipped(over, zipped(over)), ErrTooLarge},
		"changed, compressed": {gzipped(payload, zipped("{}")), ErrSignature},
		"cut-off gzip":        {gzipped(payload, zipped(payload)[:20]), ErrSignature},
		"not gzip":            {gzipped(payload, "{}"), ErrSignature},
		"undeclared gzip":     {request(payload, zipped(payload)), ErrSignature},
	} {
		if delivery, err := v.Verify(c.request); !errors.Is(err, c.want) || (delivery == nil) == (err == nil) {
			t.Errorf("%s: got %v and %v, want %v", name, delivery, err, c.want)
		}
	}
}

func TestToleranceCanBeSet(t *testing.T) {
	v := verifier(t, Config{Secrets: []string{secretOf(oldKey)}, Tolerance: time.Second})
	for timestamp, want := range map[string]error{"1699999999": nil, "1699999998": ErrTimestamp} {
		if _, err := v.Verify(signedAt(timestamp)); err != want {
			t.Errorf("%s: got %v, want %v", timestamp, err, want)
		}
	}
}

func TestHeadersBecomeFields(t *testing.T) {
	got, err := verifier(t, Config{Secrets: []string{secretOf(oldKey)}}).Verify(with(
		"Webhook-Id", "a%2Eb%25", "Webhook-Signature", sign(oldKey, "a%2Eb%25.1700000000."+payload), "Spillway-Message-Id", "unsigned",
		"Spillway-Destination", "d", "Spillway-Tenant", "caf%C3%A9%20x", "Spillway-Key", "a+b", "Spillway-Lane", "bulk",
		"Spillway-Shard", "3", "Spillway-Sequence", "18446744073709551615", "Spillway-Attempt", "2", "Spillway-Fencing-Token", "9",
		"Spillway-Replay", "true", "Spillway-Gap", "count=2, first=5, last=7"))
	want := &Delivery{ID: "a.b%", Timestamp: now, Body: []byte(payload), Destination: "d", Tenant: "café x", Key: "a+b", Bulk: true,
		Shard: 3, Sequence: 1<<64 - 1, Attempt: 2, FencingToken: 9, Replay: true, Gap: Gap{2, 5, 7}}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v and %v, want %+v", got, err, want)
	}
}

func TestMiddleware(t *testing.T) {
	v := verifier(t, Config{Secrets: []string{secretOf(oldKey)}, BodyBytesMax: 100})
	handler := v.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		if !bytes.Equal(body, FromContext(r.Context()).Body) || r.ContentLength != int64(len(body)) {
			t.Errorf("the request has %q of length %d, and the delivery %q", body, r.ContentLength, FromContext(r.Context()).Body)
		}
		fmt.Fprintf(w, "%s:%s", r.Header.Get("Content-Encoding"), body)
	}))
	own, broken := zipped(payload), with()
	broken.Body = io.NopCloser(iotest.ErrReader(io.ErrUnexpectedEOF))
	for _, c := range []struct {
		request *http.Request
		status  int
		body    string
	}{
		{with(), 200, ":" + payload},
		{request(payload, own, "Content-Encoding", "gzip"), 200, ":" + payload},
		{request(own, own, "Content-Encoding", "gzip"), 200, "gzip:" + own},
		{request(payload, "{}"), 401, ErrSignature.Error() + "\n"},
		{signedAt("1"), 401, ErrTimestamp.Error() + "\n"},
		{with("Webhook-Id", ""), 401, ErrHeader.Error() + ": Webhook-Id\n"},
		{request("", strings.Repeat("x", 101)), 413, ErrTooLarge.Error() + ": over 100 bytes\n"},
		{broken, 408, ErrRead.Error() + ": unexpected EOF\n"},
	} {
		response := httptest.NewRecorder()
		handler.ServeHTTP(response, c.request)
		if response.Code != c.status || response.Body.String() != c.body {
			t.Errorf("got %d %q, want %d %q", response.Code, response.Body, c.status, c.body)
		}
	}
	if FromContext(with().Context()) != nil {
		t.Error("an unverified request has a delivery")
	}
}

func TestSecretsMayLackPaddingOrEndALine(t *testing.T) {
	for _, secret := range []string{strings.TrimRight(secretOf(newKey), "="), secretOf(newKey) + "\n"} {
		r := with("Webhook-Signature", sign(newKey, "id.1700000000."+payload))
		if _, err := verifier(t, Config{Secrets: []string{secret}}).Verify(r); err != nil {
			t.Errorf("%q: %v", secret, err)
		}
	}
}

func TestBadConfigNamesTheFieldAndNoSecret(t *testing.T) {
	good := secretOf(oldKey)
	refused := func(config Config, want string) {
		_, err := NewVerifier(config)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), encode(badKey)[:8]) {
			t.Errorf("%+v: got %v, want %q", config, err, want)
		}
	}
	refused(Config{}, "Secrets is empty")
	refused(Config{Secrets: []string{good}, Tolerance: -1}, "Tolerance")
	refused(Config{Secrets: []string{good}, BodyBytesMax: -1}, "BodyBytesMax")
	refused(Config{Secrets: []string{"whsk_" + encode(badKey)}}, "Secrets[0] is a private key")
	for _, secret := range []string{"", "whsec_", encode(badKey), secretOf(badKey[:23]), secretOf(make([]byte, 65)),
		secretOf(badKey) + "!", "whpk_" + encode(badKey[:31])} {
		refused(Config{Secrets: []string{good, secret}}, "Secrets[1] must be")
	}
}
