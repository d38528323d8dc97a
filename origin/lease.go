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

// CheckAtomicPuts returns [ErrNotAtomic] unless a bucket enforces both conditions of a put. A lease object is
// created under one, and renewed and revoked under the other. CheckAtomicPuts may write test objects beside key.
func (o *Origin) CheckAtomicPuts(ctx context.Context, key string) error {
	for _, c := range []condition{{kind: putChange, creates: true}, {kind: putChange}} {
		enforced, err := o.enforces(ctx, c, dirPrefix(key))
		if err != nil {
			return err
		}
		if !enforced {
			return fmt.Errorf("%w: it does not enforce %v", ErrNotAtomic, c)
		}
	}
	return nil
}

// CheckWritableBeside verifies that a hidden object can be written in the directory of key.
func (o *Origin) CheckWritableBeside(ctx context.Context, key string) error {
	return o.withScratchObject(ctx, dirPrefix(key), func(string) error { return nil })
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
