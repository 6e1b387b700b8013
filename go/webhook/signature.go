package webhook

import (
	"crypto/ed25519"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"slices"
	"strings"
)

// The dispatcher sends up to 8 signatures. Each of Ed25519 costs a pass over the body, so further ones are ignored.
const signaturesMax = 16

// signatures has those of a request by their version: "v1" is HMAC-SHA256, and "v1a" is Ed25519.
type signatures map[string][][]byte

// A key reports whether it made one of the signatures. It is a function, so that printing a Verifier shows no secret.
type key func(given signatures, signed []byte) bool

func parseKey(secret string) (key, error) {
	prefix, text, _ := strings.Cut(strings.TrimSpace(secret), "_")
	raw, err := base64.RawStdEncoding.DecodeString(strings.TrimRight(text, "="))
	switch {
	case prefix == "whsk":
		return nil, errors.New(`is a private key; give its public key, which begins with "whpk_"`)
	case prefix == "whsec" && err == nil && len(raw) >= 24 && len(raw) <= 64:
		return func(given signatures, signed []byte) bool {
			mac := hmac.New(sha256.New, raw)
			mac.Write(signed)
			ours := mac.Sum(nil)
			return slices.ContainsFunc(given["v1"], func(theirs []byte) bool { return hmac.Equal(ours, theirs) })
		}, nil
	case prefix == "whpk" && err == nil && len(raw) == ed25519.PublicKeySize:
		return func(given signatures, signed []byte) bool {
			return slices.ContainsFunc(given["v1a"], func(theirs []byte) bool { return ed25519.Verify(raw, signed, theirs) })
		}, nil
	}
	return nil, errors.New(`must be "whsec_" and the base64 of 24 to 64 bytes, or "whpk_" and the base64 of an Ed25519 public key`)
}

// parseSignatures skips what it cannot read, as the standard leaves room for other versions.
func parseSignatures(header string) signatures {
	found := signatures{}
	entries := strings.SplitN(header, " ", signaturesMax+1)
	for _, entry := range entries[:min(len(entries), signaturesMax)] {
		version, text, _ := strings.Cut(entry, ",")
		if raw, err := base64.StdEncoding.DecodeString(text); err == nil && len(raw) > 0 {
			found[version] = append(found[version], raw)
		}
	}
	return found
}

func matches(keys []key, given signatures, signed []byte) bool {
	return slices.ContainsFunc(keys, func(k key) bool { return k(given, signed) })
}
