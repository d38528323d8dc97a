package cloud

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/origin"
)

// A bucket may deny requests for some seconds, as while its policy is replaced. Programs take a denial for the
// absence of a file, so they should wait for it to pass. But the same response may mean that a permission was
// never given, or has been revoked. A denied read therefore counts as an outage only if the bucket denies a
// request that it has served before, and only for denialGrace.
//
// A walk reaches directories that nobody has listed yet. So if the denied request is new, the driver repeats the
// latest one that succeeded. If that still succeeds, the denial concerns only the new request, and is final.
//
// The answer that the bucket does not exist counts as a denial too. A gateway can give that answer for
// some seconds after a restart, but the bucket may also be misspelled, or have been deleted. The
// Classifier cannot decide this case, because all buckets of a store share it.

const (
	// denialGrace is how long denials count as an outage. It also delays the error after a revocation.
	denialGrace = 30 * time.Second
	// maxServed is the number of successful requests that a driver remembers.
	maxServed = 4096
)

// A readKind distinguishes the requests that can need different permissions.
type readKind int

const (
	headRequest readKind = iota
	getRequest
	listRequest
	numReadKinds
)

// A readRequest has the parts of a request on which a permission depends.
type readRequest struct {
	kind      readKind
	key       string // in the bucket; the prefix of a listing
	versionID string
	shallow   bool
}

// authorizedRead is like authorized, but returns origin.ErrTransient for a denial that may pass. send makes the
// request that r describes.
func (b *bucket) authorizedRead(ctx context.Context, r readRequest, send func() error) error {
	err := b.authorized(ctx, send)
	if isDenial(err) {
		err = b.explainDenial(ctx, r, send, err)
	}
	if err == nil {
		b.served.add(r)
	}
	return err
}

func isDenial(err error) bool { return errors.Is(err, origin.ErrDenied) || errors.Is(err, errMissing) }

// explainDenial returns the outcome of a request that was denied.
func (b *bucket) explainDenial(ctx context.Context, r readRequest, send func() error, denial error) error {
	earlier := b.served.closest(r)
	if earlier == nil {
		return denial
	}
	if *earlier != r {
		err := b.classifier.Classify(b.repeat(ctx, *earlier))
		if errors.Is(err, origin.ErrUnavailable) {
			return err
		}
		if !isDenial(err) {
			return b.classifier.Classify(send()) // the denials may have ended in the meantime
		}
	}
	if !b.served.recordDenial(r, time.Now()) {
		return denial
	}
	return origin.Answered(fmt.Errorf("%w: it worked before, but now reports %v", origin.ErrTransient, denial))
}

// repeat makes the smallest request that needs the same permission as r.
func (b *bucket) repeat(ctx context.Context, r readRequest) error {
	switch r.kind {
	case headRequest:
		_, _, err := b.api.head(ctx, r.key, r.versionID)
		if errors.Is(err, errNoKeyOrBucket) {
			return b.repeat(ctx, readRequest{kind: getRequest, key: r.key, versionID: r.versionID})
		}
		return err
	case getRequest:
		d, err := b.api.get(ctx, origin.Range{Key: r.key, VersionID: r.versionID, Length: 1})
		if err == nil {
			_ = d.body.Close()
		}
		return err
	default:
		_, _, err := b.list(ctx, origin.Query{Prefix: r.key, Shallow: r.shallow}, "", 1)
		return err
	}
}

// servedRequests remembers which reads have succeeded, and since when the bucket has been denying such reads. It
// is safe for concurrent use, and its zero value is empty.
type servedRequests struct {
	mu     sync.Mutex
	hashes *gencache.Cache[uint64, struct{}] // nil while there are none
	latest [numReadKinds]*readRequest

	// A series of denials ends when its last request succeeds, or after denialGrace without another denial.
	firstDenial, lastDenial time.Time
	lastDenied              readRequest
}

var requestSeed = maphash.MakeSeed()

func (r readRequest) hash() uint64 { return maphash.Comparable(requestSeed, r) }

func (s *servedRequests) add(r readRequest) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.hashes == nil {
		s.hashes = gencache.New[uint64, struct{}](maxServed, nil)
	}
	s.hashes.Put(r.hash(), struct{}{})
	s.latest[r.kind] = &r
	if r == s.lastDenied {
		s.lastDenial = time.Time{}
	}
}

// closest returns r if that has succeeded. Otherwise it returns the latest request that has, preferably of the
// same kind, or nil.
func (s *servedRequests) closest(r readRequest) *readRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.hashes == nil {
		return nil
	}
	if _, ok := s.hashes.Get(r.hash()); ok {
		return &r
	}
	return cmp.Or(s.latest[r.kind], cmp.Or(s.latest[:]...))
}

// recordDenial reports whether a denial is within the grace period. Once that is over, the permissions have
// changed for good. All earlier successes are then forgotten, so that no other key waits for a period of its own.
func (s *servedRequests) recordDenial(r readRequest, now time.Time) (inGrace bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if now.Sub(s.lastDenial) > denialGrace {
		s.firstDenial = now
	}
	s.lastDenial = now
	s.lastDenied = r
	if now.Sub(s.firstDenial) < denialGrace {
		return true
	}
	s.hashes = nil
	clear(s.latest[:])
	return false
}
