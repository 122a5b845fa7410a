package evenkeel

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"
)

const (
	reloadInterval = time.Second
	// Gateways may learn of a new token this much later than the client.
	propagationTime = 5 * time.Second
	fileBytesMax    = 4 << 20
)

// An identity is the credentials at one moment. Changed credentials are a new identity.
type identity struct {
	token string
	// tls is nil without TLS. It stays the same pointer until one of its files changes.
	tls *tls.Config
	pem [3]string
}

// credentials reads the token and the TLS files again when they change.
type credentials struct {
	token     *string
	tokenFile string
	tls       *TLS
	log       logger

	mu                sync.Mutex
	identity          *identity
	readAt, changedAt time.Time
}

func newCredentials(cfg *config) (*credentials, error) {
	c := &credentials{token: cfg.token, tokenFile: absolute(cfg.tokenFile), log: newLogger(cfg.log), readAt: time.Now()}
	if t := cfg.tls; t != nil {
		c.tls = &TLS{absolute(t.CAFile), absolute(t.CertFile), absolute(t.KeyFile), t.ServerName}
	}
	var err error
	c.identity, err = c.read(identity{})
	return c, err
}

// absolute keeps a path valid if the program changes its directory.
func absolute(path string) string {
	if abs, err := filepath.Abs(path); err == nil && path != "" {
		return abs
	}
	return path
}

func (c *credentials) current() *identity {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.readAt) >= reloadInterval {
		c.reload()
	}
	return c.identity
}

// isRotating reports whether another attempt may be accepted, after one with this identity was not.
func (c *credentials) isRotating(refused *identity) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.reload()
	return c.identity != refused || time.Since(c.changedAt) < propagationTime
}

// reload keeps the identity while a file is missing or half written.
func (c *credentials) reload() {
	c.readAt = time.Now()
	next, err := c.read(*c.identity)
	if err != nil {
		c.log.Warn("evenkeel: the changed credentials cannot be used yet", "error", err)
	} else if *next != *c.identity {
		c.identity, c.changedAt = next, time.Now()
	}
}

func (c *credentials) read(id identity) (*identity, error) {
	var err error
	if id.token, err = c.readToken(); err != nil || c.tls == nil {
		return &id, err
	}
	var pem [3]string
	for i, path := range []string{c.tls.CAFile, c.tls.CertFile, c.tls.KeyFile} {
		if pem[i], err = readText(path); err != nil {
			return nil, invalidf("", "cannot read a TLS file: %w", err)
		}
	}
	if id.tls == nil || pem != id.pem {
		id.pem = pem
		id.tls, err = c.tls.parse(pem[0], pem[1], pem[2])
	}
	return &id, err
}

func (c *credentials) readToken() (string, error) {
	if c.token == nil && c.tokenFile == "" {
		return "", nil
	}
	token, err := readText(c.tokenFile)
	if err != nil {
		return "", invalidf("", "cannot read the token: %w", err)
	}
	what := "the token in " + c.tokenFile
	if c.token != nil {
		token, what = *c.token, "the token"
	}
	token = strings.TrimSpace(token)
	if token == "" || strings.ContainsFunc(token, func(r rune) bool { return r < ' ' || r > '~' }) {
		return "", invalidf("", "%s must be one line of ASCII, as `evenkeel token` writes it", what)
	}
	return token, nil
}

func (t *TLS) parse(ca, cert, key string) (*tls.Config, error) {
	config := &tls.Config{ServerName: t.ServerName}
	if t.CAFile != "" {
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM([]byte(ca)) {
			return nil, invalidf("", "%s holds no certificate: name the CA's PEM file", t.CAFile)
		}
	}
	if strings.Contains(key, "ENCRYPTED") {
		return nil, invalidf("", "%[1]s is encrypted: convert it with `openssl pkey -in %[1]s -out NEW`", t.KeyFile)
	}
	if t.CertFile != "" {
		pair, err := tls.X509KeyPair([]byte(cert), []byte(key))
		if err != nil {
			return nil, invalidf("", "certificate %s with key %s: %w", t.CertFile, t.KeyFile, err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

// readText returns nothing for an empty path.
func readText(path string) (string, error) {
	if path == "" {
		return "", nil
	}
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, fileBytesMax+1))
	if len(text) > fileBytesMax {
		return "", fmt.Errorf("%s is larger than %d bytes", path, fileBytesMax)
	}
	return string(bytes.ReplaceAll(text, []byte("\ufeff"), nil)), err
}
