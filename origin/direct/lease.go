package direct

import (
	"context"
	"crypto/rand"
	"errors"
	"strings"

	"github.com/kvd-io/kvd/origin"
)

// errDeleteUnconfirmed keeps the delete of a lease object from being repeated.
var errDeleteUnconfirmed = errors.New("the store did not confirm the delete")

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

// Confirmed returns a Lease for the version that the latest successful [Direct.PutLease] has written. Unlike l,
// it takes the result of any other write of l for another client's.
func (l *Lease) Confirmed() *Lease { return NewLease(l.Key, l.version) }

// isCurrent reports whether the object is as l has left it. The ID identifies a write whose response was lost.
func (l *Lease) isCurrent(current origin.Object, writeID string) bool {
	return strings.HasPrefix(writeID, l.id) || current.Version == l.version || (l.version == "" && current.Size == 0)
}

// CheckLeases returns [origin.ErrNotAtomic] if the store lacks a condition that leases need. It may write test
// objects beside key. A store that rejects the condition of a creation is detected only by [Direct.PutLease].
func (d *Direct) CheckLeases(ctx context.Context, key string) error {
	if !d.inBucket() {
		return nil
	}
	return d.step(ctx, func(ctx context.Context) error { return d.origin.CheckAtomicPuts(ctx, key) })
}

// CheckWritableBeside verifies that a hidden object can be written in the directory of key.
func (d *Direct) CheckWritableBeside(ctx context.Context, key string) error {
	return d.step(ctx, func(ctx context.Context) error { return d.origin.CheckWritableBeside(ctx, key) })
}

// ListLeases returns the lease objects whose keys have the given prefix, except for released ones.
func (d *Direct) ListLeases(ctx context.Context, prefix string) (leases []origin.Object, err error) {
	err = d.step(ctx, func(ctx context.Context) (err error) {
		leases, err = d.origin.ListLeases(ctx, prefix)
		return err
	})
	return leases, err
}

// PutLease creates or renews a lease object, which gives it a version that it has never had. It returns
// [origin.ErrConflict] if another client has written the object, or is found to have deleted it. Some stores
// recreate an object that is deleted just before the request arrives, so success does not prove that the object
// has existed all along.
func (d *Direct) PutLease(ctx context.Context, l *Lease) error {
	// In S3, the contents determine the version. Each attempt has its own, so that one which arrives late cannot
	// bring back the version that its repetition has written.
	unique := func(ctx context.Context) *origin.Payload { return origin.InMemory([]byte(rand.Text()))(ctx) }
	return d.putLease(ctx, l, unique)
}

func (d *Direct) putLease(ctx context.Context, l *Lease, contents origin.Content) error {
	w := origin.Write{
		Key:              l.Key,
		ID:               l.id + rand.Text(),
		RequireCondition: true,
		ProbablyNew:      l.version == "",
		Approve: func(current origin.Object, writeID string) error {
			if !l.isCurrent(current, writeID) {
				return origin.ErrConflict
			}
			return nil
		},
	}
	return d.step(ctx, func(ctx context.Context) error {
		obj, err := d.origin.PutContent(ctx, w, contents)
		if err == nil {
			l.version = obj.Version
		}
		return err
	})
}

// DeleteLease releases a lease object. ctx must end before another client may take the object over, because
// many stores ignore the condition of a delete. For the same reason, a delete that may still take effect is not
// repeated: it could remove the object that the next holder has created after the repetition.
//
// A role that may not delete empties the object instead.
func (d *Direct) DeleteLease(ctx context.Context, l *Lease) error {
	unconfirmed := false
	w := origin.Write{
		Key:       l.Key,
		Attempted: func(err error) { unconfirmed = errors.Is(err, origin.ErrUncertain) },
		Approve: func(current origin.Object, writeID string) error {
			switch {
			case !l.isCurrent(current, writeID):
				return origin.ErrConflict
			case unconfirmed:
				return errDeleteUnconfirmed
			}
			return nil
		},
	}
	err := d.step(ctx, func(ctx context.Context) error { return d.origin.Delete(ctx, w) })
	if errors.Is(err, origin.ErrDenied) {
		return d.putLease(ctx, l, origin.InMemory())
	}
	return err
}
