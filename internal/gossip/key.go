package gossip

import (
	"bytes"
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"fmt"
)

// Key is the AES-256-GCM key shared by all nodes of a cluster.
type Key [32]byte

// ParseKey parses 32 bytes encoded in base64 or hexadecimal, ignoring surrounding whitespace.
// Errors never include the input.
func ParseKey(content []byte) (k Key, err error) {
	text := string(bytes.TrimSpace(content))
	raw, err := hex.DecodeString(text)
	if err != nil || len(raw) != len(k) {
		raw, err = base64.StdEncoding.DecodeString(text)
	}
	if err != nil || len(raw) != len(k) {
		return Key{}, fmt.Errorf("%w: gossip key must be %d bytes in base64 or hexadecimal; generate one with: openssl rand -base64 32", ErrConfig, len(k))
	}
	copy(k[:], raw)
	if k == (Key{}) {
		return Key{}, fmt.Errorf("%w: gossip key must not be all zeros", ErrConfig)
	}
	return k, nil
}

// DeriveKey derives a cluster's key from a shared secret. Clusters that use the same secret get
// different keys.
func DeriveKey(secret []byte, clusterID string) (k Key) {
	b, err := hkdf.Key(sha256.New, secret, nil, "kvd gossip key v1 "+clusterID, len(k))
	if err != nil {
		panic(fmt.Sprintf("gossip: derive key: %v", err)) // bug: HKDF fails only for lengths above 8160
	}
	copy(k[:], b)
	return k
}

// Proof returns a value that proves possession of k without revealing it. The value is the same for
// equal nonces.
func (k Key) Proof(nonce uint64) []byte {
	b, err := hkdf.Key(sha256.New, k[:], binary.BigEndian.AppendUint64(nil, nonce), "kvd gossip key proof v1", sha256.Size)
	if err != nil {
		panic(fmt.Sprintf("gossip: derive key proof: %v", err)) // bug: HKDF fails only for lengths above 8160
	}
	return b
}
