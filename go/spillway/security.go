package spillway

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"os"
	"strings"
	"sync/atomic"
)

// TLSFiles names PEM files.
type TLSFiles struct {
	// CA has the authorities that sign the nodes' certificates. "default" stands for those of the system.
	CA string
	// Cert and Key are the client's certificate, for mutual TLS. They are read again for each connection.
	Cert, Key string
	// ServerName is expected in the nodes' certificates, instead of the address's host.
	ServerName string
}

// LoadTLS returns a value for [Config.TLS], which is nil if no field is set.
func LoadTLS(files TLSFiles) (*tls.Config, error) {
	if files == (TLSFiles{}) {
		return nil, nil
	}
	config := &tls.Config{ServerName: files.ServerName}
	if files.CA == "" {
		return nil, invalid("CA", `is missing: give the file with the nodes' CA, or "default" for public CAs`)
	} else if files.CA != "default" {
		pem, err := readText(files.CA)
		if err != nil {
			return nil, invalid("CA", "%v", err)
		}
		if config.RootCAs = x509.NewCertPool(); !config.RootCAs.AppendCertsFromPEM([]byte(pem)) {
			return nil, invalid("CA", "%s has no certificate in PEM format", files.CA)
		}
	}
	if files.Cert == "" && files.Key == "" {
		return config, nil
	}
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		cert, err := readText(files.Cert)
		if err != nil {
			return nil, invalid("Cert", "%v; Cert and Key must be set together", err)
		}
		key, err := readText(files.Key)
		if err != nil {
			return nil, invalid("Key", "%v; Cert and Key must be set together", err)
		}
		pair, err := tls.X509KeyPair([]byte(cert), []byte(key))
		if err != nil {
			return nil, invalid("Cert", "%v", err)
		}
		return &pair, nil
	}
	if _, err := config.GetClientCertificate(nil); err != nil {
		return nil, err
	}
	return config, nil
}

// readText drops the byte order mark that some editors write.
func readText(path string) (string, error) {
	data, err := os.ReadFile(path)
	return strings.TrimSpace(strings.TrimPrefix(string(data), "\ufeff")), err
}

// token adds the client's token to calls.
type token struct {
	file string
	last atomic.Value
}

func newToken(value, file string) (*token, error) {
	field := "Token"
	if file != "" {
		if field = "TokenFile"; value != "" {
			return nil, invalid(field, "cannot be combined with Token")
		}
		var err error
		if value, err = readText(file); err != nil {
			return nil, invalid(field, "%v", err)
		}
	}
	if (value != "" || file != "") && !isToken(value) {
		return nil, invalid(field, "is not a token: use printable ASCII characters without spaces")
	}
	t := &token{file: file}
	t.last.Store(value)
	return t, nil
}

func isToken(text string) bool {
	return text != "" && !strings.ContainsFunc(text, func(r rune) bool { return r < '!' || r > '~' })
}

// value keeps the previous token while the file is being replaced.
func (t *token) value() string {
	if t.file != "" {
		if text, err := readText(t.file); err == nil && isToken(text) {
			t.last.Store(text)
		}
	}
	return t.last.Load().(string)
}

func (t *token) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	if value := t.value(); value != "" {
		return map[string]string{"authorization": "Bearer " + value}, nil
	}
	return nil, nil
}

func (t *token) RequireTransportSecurity() bool { return false }
