package origin

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/storage/layout"
)

// A lease object is a hidden object with which a client that has no cluster claims the lock of a key.
// This file has the requests, and internal/sdk/lock/bucket.go has the protocol.
//
// The lease objects of a key are in the key's own directory, because that is the only place that all
// clients agree on and may write to, whatever URL they have opened.

const leasePrefix = layout.TempPrefix + "lease-"

// errDeleteUnconfirmed keeps the delete of a lease object from being repeated.
var errDeleteUnconfirmed = errors.New("the store did not confirm the delete")

// LeaseKey returns the prefix of the lease objects of a key. All such prefixes have names of one length.
func LeaseKey(key string) string {
	dir := dirPrefix(key)
	sum := sha256.Sum256([]byte(key[len(dir):]))
	return fmt.Sprintf("%s%s%x", dir, leasePrefix, sum[:12])
}

func isLease(key string) bool { return strings.HasPrefix(key[len(dirPrefix(key)):], leasePrefix) }

// A Lease is a lease object that a client has written, or is about to.
type Lease struct {
	Key     string
	version string // empty if the object is expected to be absent
	id      string // begins the ID of each of the Lease's writes
}

// NewLease returns a Lease whose first [Direct.PutLease] creates key or, if replaces is not empty, replaces
// that version of it.
func NewLease(key, replaces string) *Lease {
	return &Lease{Key: key, version: replaces, id: rand.Text()}
}

// isCurrent reports whether the object is as l has left it. The ID identifies a write whose response was lost.
func (l *Lease) isCurrent(current Object, writeID string) bool {
	return strings.HasPrefix(writeID, l.id) || current.Version == l.version || (l.version == "" && current.Size == 0)
}

// CheckLeases returns [ErrNotAtomic] if the store ignores the conditions of puts. It may write a test object
// beside key. A store that rejects conditions is detected only by [Direct.PutLease].
func (d *Direct) CheckLeases(ctx context.Context, key string) error {
	if !d.inBucket() {
		return nil
	}
	return d.step(ctx, func(ctx context.Context) error {
		enforced, err := d.origin.enforces(ctx, putChange, dirPrefix(key))
		if err == nil && !enforced {
			return fmt.Errorf("%w: it ignores the condition of a put", ErrNotAtomic)
		}
		return err
	})
}

// ListLeases returns the lease objects whose keys have the given prefix, except for released ones.
func (d *Direct) ListLeases(ctx context.Context, prefix string) (leases []Object, err error) {
	err = d.step(ctx, func(ctx context.Context) error {
		for page, err := range d.origin.pages(ctx, Query{Prefix: prefix}) {
			if err != nil {
				return d.origin.wrap("list", prefix, err)
			}
			for _, obj := range page {
				if isLease(obj.Key) && obj.Size > 0 {
					leases = append(leases, obj)
				}
			}
		}
		return nil
	})
	return leases, err
}

// PutLease creates or renews a lease object, which gives it a version that it has never had. It returns
// [ErrConflict] if another client has written or deleted the object.
func (d *Direct) PutLease(ctx context.Context, l *Lease) error {
	return d.putLease(ctx, l, rand.Text())
}

func (d *Direct) putLease(ctx context.Context, l *Lease, contents string) error {
	w := Write{
		Key:              l.Key,
		ID:               l.id + rand.Text(),
		RequireCondition: true,
		ProbablyNew:      l.version == "",
		Approve: func(current Object, writeID string) error {
			if !l.isCurrent(current, writeID) {
				return ErrConflict
			}
			return nil
		},
	}
	return d.step(ctx, func(ctx context.Context) error {
		obj, err := d.origin.put(ctx, w, inMemory([]byte(contents)))
		if err == nil {
			l.version = obj.Version
		}
		return d.origin.wrap("write", l.Key, err)
	})
}

// DeleteLease releases a lease object. ctx must end before another client may take the object over, because
// many stores ignore the condition of a delete. For the same reason, a delete that may still take effect is not
// repeated: it could remove the object that the next holder has created after the repetition.
//
// A role that may not delete empties the object instead.
func (d *Direct) DeleteLease(ctx context.Context, l *Lease) error {
	unconfirmed := false
	w := Write{
		Key:       l.Key,
		attempted: func(err error) { unconfirmed = errors.Is(err, ErrUncertain) },
		Approve: func(current Object, writeID string) error {
			switch {
			case !l.isCurrent(current, writeID):
				return ErrConflict
			case unconfirmed:
				return errDeleteUnconfirmed
			}
			return nil
		},
	}
	err := d.step(ctx, func(ctx context.Context) error { return d.origin.Delete(ctx, w) })
	if errors.Is(err, ErrDenied) {
		return d.putLease(ctx, l, "")
	}
	return err
}
