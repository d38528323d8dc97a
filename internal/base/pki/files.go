package pki

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/internal/base/parse"
)

// ReadPEM returns the contents of a PEM file. It fails unless every block is intact, because the standard library
// skips a damaged block without an error, and would so read only a part of a bundle or a chain.
func ReadPEM(path string) ([]byte, error) {
	text, err := parse.ReadText(path)
	if errors.Is(err, parse.ErrNotText) {
		return nil, fmt.Errorf("%w, in PEM format", err)
	}
	if err != nil {
		return nil, err
	}
	intact := 0
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if block.Type == "ENCRYPTED PRIVATE KEY" || block.Headers["DEK-Info"] != "" {
			return nil, fmt.Errorf("the key in %s has a passphrase; write a copy without one with openssl pkey", path)
		}
		intact++
	}
	begun := bytes.Count(text, []byte("--BEGIN "))
	ended := bytes.Count(text, []byte("--END "))
	if blocks := max(begun, ended); intact < blocks {
		return nil, fmt.Errorf("%s has %d PEM blocks, of which only %d can be read; "+
			"check that each is complete, and that its BEGIN and END have their own lines without indentation",
			path, blocks, intact)
	}
	return text, nil
}

// LoadKeyPair is like [tls.LoadX509KeyPair], but reads the files with [ReadPEM].
func LoadKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	cert, err := ReadPEM(certFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	key, err := ReadPEM(keyFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(cert, key)
}

// AddCAs adds the certificates in a PEM file to pool.
func AddCAs(pool *x509.CertPool, path string) error {
	text, err := ReadPEM(path)
	if err != nil {
		return fmt.Errorf("read CA file: %w", err)
	}
	if !pool.AppendCertsFromPEM(text) {
		return fmt.Errorf("CA file %s contains no PEM certificate", path)
	}
	return nil
}
