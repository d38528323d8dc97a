package origin

import (
	"context"
	"crypto/sha256"
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/storage/layout"
)

// A lease object is a hidden object with which a client that has no cluster claims the lock of a key.
// Package direct has the requests, and internal/sdk/lock/bucket.go has the protocol.
//
// The lease objects of a key are in the key's own directory, because that is the only place that all
// clients agree on and may write to, whatever URL they have opened.

const leasePrefix = layout.TempPrefix + "lease-"

// LeaseKey returns the prefix of the lease objects of a key. All such prefixes have names of one length.
func LeaseKey(key string) string {
	dir := dirPrefix(key)
	sum := sha256.Sum256([]byte(key[len(dir):]))
	return fmt.Sprintf("%s%s%x", dir, leasePrefix, sum[:12])
}

func IsLease(key string) bool { return strings.HasPrefix(key[len(dirPrefix(key)):], leasePrefix) }

// CheckAtomicPuts returns [ErrNotAtomic] if a bucket ignores the conditions of puts. It may write a test object
// beside key.
func (o *Origin) CheckAtomicPuts(ctx context.Context, key string) error {
	enforced, err := o.enforces(ctx, putChange, dirPrefix(key))
	if err == nil && !enforced {
		return fmt.Errorf("%w: it ignores the condition of a put", ErrNotAtomic)
	}
	return err
}

// ListLeases returns the lease objects whose keys have the given prefix, except for released ones.
func (o *Origin) ListLeases(ctx context.Context, prefix string) (leases []Object, err error) {
	for page, err := range o.pages(ctx, Query{Prefix: prefix}) {
		if err != nil {
			return nil, o.wrap("list", prefix, err)
		}
		for _, obj := range page {
			if IsLease(obj.Key) && obj.Size > 0 {
				leases = append(leases, obj)
			}
		}
	}
	return leases, nil
}
