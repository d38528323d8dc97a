package gossip

import (
	"crypto/hkdf"
	"crypto/sha256"
	"fmt"
)

// Key is the AES-256-GCM key shared by all nodes of a cluster.
type Key [32]byte

// DeriveKey derives a cluster's key from a shared secret. Clusters that use the same secret get
// different keys.
func DeriveKey(secret []byte, clusterID string) (k Key) {
	b, err := hkdf.Key(sha256.New, secret, nil, "kvd gossip key v1 "+clusterID, len(k))
	if err != nil {
		// HKDF fails only for keys longer than 8160 bytes, so this error is a bug.
		panic(fmt.Sprintf("gossip: derive key: %v", err))
	}
	copy(k[:], b)
	return k
}
