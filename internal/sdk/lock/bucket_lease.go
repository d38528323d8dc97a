package lock

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/direct"
)

// The name of a key's exclusive lease object is origin.LeaseKey. The others add one of these and a client's ID.
const (
	sharedInfix  = "-shared-"
	waitingInfix = "-waiting-"
)

// errOverdue means that a renewal was not confirmed while the lease was valid. The lease may still be restored.
var errOverdue = errors.New("the bucket did not confirm the renewal in time")

// A claim is one of the client's own lease objects.
type claim struct {
	mode  kvdv1.LockMode
	lease *direct.Lease // nil for a shared lock that has no object; see needsNoLease
	sent  time.Time     // when the latest successful write of the object began
}

// age returns the time since c.sent by the monotonic clock or the wall clock, whichever is more. The monotonic
// clock stops while a host is suspended, and the wall clock can be set back.
func (c *claim) age() time.Duration {
	if c.lease == nil {
		return 0
	}
	return max(time.Since(c.sent), time.Since(c.sent.Round(0)))
}

// create creates a lease object of the key whose objects have the given prefix.
func (t *BucketTable) create(prefix string, mode kvdv1.LockMode) (*claim, error) {
	key := prefix
	t.mu.Lock()
	switch mode {
	case shared:
		key += sharedInfix + t.id
	case waiting:
		key += waitingInfix + t.id
	}
	t.mu.Unlock()
	c := &claim{mode: mode, lease: direct.NewLease(key, ""), sent: time.Now()}
	if err := t.origin.PutLease(t.ctx, c.lease); err != nil {
		t.changeID()
		return nil, err
	}
	return c, nil
}

// extend writes a new version of a lease object, and returns its claim. cover is the claim that keeps other clients
// from taking the lock meanwhile, and must be valid until the write is confirmed. extend changes neither argument.
func (t *BucketTable) extend(lease direct.Lease, cover *claim) (*claim, error) {
	ctx, cancel := context.WithTimeout(t.ctx, leaseValidity-cover.age())
	defer cancel()
	renewed := &claim{mode: cover.mode, lease: &lease, sent: time.Now()}
	err := t.origin.PutLease(ctx, renewed.lease)
	if cover.age() >= leaseValidity {
		return nil, errOverdue
	}
	return renewed, err
}

// restore is like extend for a claim that is overdue. It returns origin.ErrConflict if the lease may have been
// revoked. It waits through an outage of the bucket, which keeps other clients from taking the lock too.
func (t *BucketTable) restore(c *claim) (*claim, error) {
	// The name begins like that of c's object, so other clients see the same mode.
	guard := &claim{mode: c.mode, lease: direct.NewLease(c.lease.Key+"-"+rand.Text(), "")}
	for guard.age() >= 2*renewInterval {
		guard.sent = time.Now()
		if err := t.origin.PutLease(t.ctx, guard.lease); err != nil {
			return nil, err
		}
	}
	defer t.release(guard)
	return t.extend(*c.lease.Confirmed(), guard)
}

// needsNoLease reports whether a shared lock of key does without the lease that the store has refused with err.
// It does if no client can get an exclusive lock, or if this client may write nothing in the key's directory, and
// so is like a read-only mount there.
func (t *BucketTable) needsNoLease(key string, err error) bool {
	isForbidden := func(err error) bool {
		refused := errors.Is(err, origin.ErrDenied) || errors.Is(err, origin.ErrInvalidKey)
		return refused && !errors.Is(err, origin.ErrUnavailable)
	}
	if errors.Is(err, origin.ErrNotAtomic) {
		return true
	}
	return isForbidden(err) && isForbidden(t.origin.CheckWritableBeside(t.ctx, key))
}

// changeID is called when one of the client's lease objects may remain, or may yet be deleted. Its next objects
// must have other names.
func (t *BucketTable) changeID() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.id = rand.Text()
}

// release deletes a lease object. If that fails, the next client that needs the lock revokes the object.
func (t *BucketTable) release(c *claim) {
	if c.lease == nil {
		return
	}
	err := t.delete(t.ctx, c)
	if err == nil {
		return
	}
	t.changeID()
	if !errors.Is(err, origin.ErrConflict) {
		t.log.Warn("failed to release the lease of a lock, so its next holder waits for "+leaseDuration.String(), "err", err)
	}
}

// delete deletes a lease object while its lease is valid. It renews the lease first if little of it remains.
func (t *BucketTable) delete(ctx context.Context, c *claim) error {
	if c.age() >= 2*renewInterval {
		c.sent = time.Now()
		if err := t.origin.PutLease(ctx, c.lease); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, leaseValidity-c.age())
	defer cancel()
	return t.origin.DeleteLease(ctx, c.lease)
}

// revoke deletes another client's lease object, which must have had its version for leaseDuration. It returns
// origin.ErrConflict if the object has changed, or has been replaced but not deleted, and so must expire again.
func (t *BucketTable) revoke(ctx context.Context, obj origin.Object) error {
	c := &claim{lease: direct.NewLease(obj.Key, obj.Version), sent: time.Now()}
	if err := t.origin.PutLease(ctx, c.lease); err != nil {
		return err
	}
	if t.delete(ctx, c) != nil {
		return origin.ErrConflict
	}
	return nil
}

// A sighting says since when the client has seen a version of another client's lease object.
type sighting struct {
	version string
	since   time.Time
	renewed bool // the version has replaced one that the client saw within the duration of a lease
}

// An otherLease is a lease object of another client.
type otherLease struct {
	mode kvdv1.LockMode
	// looksAbandoned means that the object's time in the bucket is too old for a lease that is being renewed. That
	// depends on the clocks' offset, so it only decides how long a caller is patient.
	looksAbandoned bool
}

func (o otherLease) blocks(mode kvdv1.LockMode) bool {
	return min(o.mode, mode) != unlocked && max(o.mode, mode) == exclusive
}

// survey lists the lease objects of a key, and returns those whose keys are not in own. It revokes those that have
// expired, and leaves them out.
func (t *BucketTable) survey(ctx context.Context, prefix string, own []string) ([]otherLease, error) {
	objects, err := t.origin.ListLeases(ctx, prefix)
	if err != nil {
		return nil, err
	}
	var others []otherLease
	for _, obj := range objects {
		if slices.Contains(own, obj.Key) {
			continue
		}
		seen := t.observe(obj)
		if time.Since(seen.since) >= leaseDuration {
			err := t.revoke(ctx, obj)
			switch {
			case err == nil:
				return t.survey(ctx, prefix, own) // the holder may have created a guard since the listing
			case errors.Is(err, origin.ErrDenied):
				continue // a client that may not write here can only get a lock that needs no lease
			case !errors.Is(err, origin.ErrConflict):
				return nil, err
			}
		}
		other := otherLease{mode: exclusive, looksAbandoned: !seen.renewed && time.Since(obj.ModTime) > leaseDuration}
		switch {
		case strings.HasPrefix(obj.Key, prefix+sharedInfix):
			other.mode = shared
		case strings.HasPrefix(obj.Key, prefix+waitingInfix):
			other.mode = waiting
		}
		others = append(others, other)
	}
	return others, nil
}

// observe records that a listing has just shown a lease object.
func (t *BucketTable) observe(obj origin.Object) sighting {
	seen, ok := t.sightings.Get(obj.Key)
	if !ok || seen.version != obj.Version {
		seen = sighting{version: obj.Version, since: time.Now(), renewed: ok && time.Since(seen.since) < leaseDuration}
		t.sightings.Add(obj.Key, seen)
	}
	return seen
}
