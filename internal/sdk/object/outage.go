package object

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/read"
)

// Outages of the origin
//
// A job must be able to save and resume while its bucket is down. A call that has a record or an
// earlier answer therefore uses that, with a warning, if the origin is unavailable or stays silent.
// Any other call waits, because taking an unknown name for absent would make a job miss the
// checkpoint to resume from. Only ResumeFromRecords makes an exception.
//
// Such a result is an assumption. The client's next change of that key says so, and its upload then
// replaces only the assumed version. That also holds after the outage, since a job that has resumed
// from an old checkpoint saves much later.

const (
	// maxSilence is how long the origin must be silent before a call uses an earlier answer. It
	// lets a node repeat a lost request, which must not make a job resume from an old checkpoint.
	maxSilence = 15 * time.Second
	// maxBriefSilence replaces it for a call that accepts a somewhat old result anyway, and may be part
	// of a save.
	maxBriefSilence = time.Second
	// recheckDelay is the pause before a new outage is verified. An idle node reports one after a
	// single lost request, until it has probed the origin.
	recheckDelay = time.Second
	// minWait leaves a node the time to answer by itself while the origin is silent.
	minWait = 50 * time.Millisecond
	// A request is overdue while it runs on without its caller, for at most overdueTimeout. No
	// more are sent to a silent origin once there are maxOverdue.
	overdueTimeout = time.Minute
	maxOverdue     = 64
)

var errSilent = fmt.Errorf("%w: no response", kvd.ErrOriginUnavailable)

// patience returns for how much silence a call waits although it has an earlier answer.
func (f freshness) patience(p purpose) time.Duration {
	if f.writer && f.ages.listing > 0 && p != forRead {
		return maxBriefSilence
	}
	return maxSilence
}

// A silenceTimer measures for how long the origin has answered nothing, so that the many calls of a
// save do not each wait in full. It is safe for concurrent use.
type silenceTimer struct {
	mu         sync.Mutex
	overdue    int
	lastAnswer time.Time
	lastOutage time.Time // when one was last verified
	since      time.Time // zero unless a request is overdue, and nothing was answered after it was sent
}

// timeout returns how long to wait for a new request, or zero if none should be sent.
func (t *silenceTimer) timeout(patience time.Duration) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.since.IsZero() {
		return patience
	}
	left := patience - time.Since(t.since)
	if left <= 0 && t.overdue >= maxOverdue {
		return 0
	}
	return max(left, minWait)
}

// abandon counts a request as overdue until done is closed.
func (t *silenceTimer) abandon(sent time.Time, done <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.overdue++
	if t.since.IsZero() && !t.lastAnswer.After(sent) {
		t.since = sent
	}
	go func() {
		<-done
		t.mu.Lock()
		defer t.mu.Unlock()
		t.overdue--
		if t.overdue == 0 {
			t.since = time.Time{}
		}
	}()
}

// observe takes the age of an answer. Only a new one shows that the origin is not silent.
func (t *silenceTimer) observe(age time.Duration) {
	if age > 0 {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.lastAnswer = time.Now()
	t.since = time.Time{}
}

// verifyOutage calls attempt, and again after a pause if that reports the start of an outage.
func (t *silenceTimer) verifyOutage(ctx context.Context, attempt func() (down bool)) {
	if !attempt() {
		return
	}
	t.mu.Lock()
	known := t.lastOutage.After(t.lastAnswer) && time.Since(t.lastOutage) < maxSilence
	t.mu.Unlock()
	if !known && syncutil.Sleep(ctx, recheckDelay) && !attempt() {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.lastOutage = time.Now()
}

// askEachUnlessDown is like askUnlessDown for a batch of n keys, each of which has its own outcome.
func (o *liveOrigin) askEachUnlessDown(
	ctx context.Context, patience time.Duration, n int, ask func(context.Context) []read.Result,
) []read.Result {
	results, err := askUnlessDown(ctx, o, patience, func(ctx context.Context) ([]read.Result, error) {
		results := ask(ctx)
		for _, r := range results {
			if errors.Is(r.Err, kvd.ErrOriginUnavailable) {
				return results, r.Err
			}
		}
		return results, nil
	})
	if results == nil {
		return failures(n, err)
	}
	return results
}

func failures(n int, err error) []read.Result { return slices.Repeat([]read.Result{{Err: err}}, n) }

// failFast returns the rules for the requests of a function that is passed to askUnlessDown.
func (f freshness) failFast() freshness {
	f.onOutage = owner.FailFast
	return f
}

// askUnlessDown calls ask for a caller that has an earlier answer. It returns kvd.ErrOriginUnavailable
// instead of waiting through an outage. ask then runs on to update that answer, and so must not use
// the caller's memory.
func askUnlessDown[T any](
	ctx context.Context, o *liveOrigin, patience time.Duration, ask func(context.Context) (T, error),
) (T, error) {
	var none T
	timeout := o.silence.timeout(patience)
	if timeout == 0 {
		return none, errSilent
	}
	var result T
	var err error
	sent := time.Now()
	done := make(chan struct{})
	go func() {
		defer close(done)
		detached, cancel := context.WithTimeout(context.WithoutCancel(ctx), overdueTimeout)
		defer cancel()
		stop := context.AfterFunc(o.cluster.Context(), cancel)
		defer stop()
		o.silence.verifyOutage(detached, func() bool {
			result, err = ask(detached)
			return errors.Is(err, kvd.ErrOriginUnavailable)
		})
	}()
	select {
	case <-done:
		if o.cluster.Context().Err() != nil {
			return none, kvd.ErrClosed
		}
		return result, err
	case <-time.After(timeout):
		o.silence.abandon(sent, done)
		return none, errSilent
	case <-ctx.Done():
		o.silence.abandon(sent, done)
		return none, o.cluster.AbortError(ctx, "ask the bucket", "no response", nil)
	}
}

// assume records that a key was taken to have a version, which is zero if it was taken for absent.
func (o *liveOrigin) assume(name string, version uint64, cause error) {
	o.cluster.WarnStale(name, cause)
	if o.cluster.Namespace().WritesBack {
		o.assumed.Put(name, version)
	}
}

// checkAssumption takes a key's confirmed version. That ends an assumption if it was right, or if the
// caller is about to read the true value. A stat alone does not, since many writes begin with one.
func (o *liveOrigin) checkAssumption(name string, version uint64, p purpose) {
	if o.fromRecords.Load() { // a key without an assumption counts as absent
		if p == forRead {
			o.assumed.Put(name, version)
		}
		return
	}
	if assumed, ok := o.assumed.Get(name); ok && (assumed == version || p == forRead) {
		o.assumed.Delete(name)
	}
}

// assumption returns the version that the client has assumed a key to have, if any.
func (o *liveOrigin) assumption(name string) (version uint64, ok bool) {
	if version, ok := o.assumed.Get(name); ok || o.fromRecords.Load() {
		return version, true
	}
	confirmed, _ := o.confirmed.Get(name)
	return o.answers.assumedVersion(name, confirmed.sent)
}

// ResumeFromRecords lets a new writer use a directory while the origin is down, if that has dirty
// changes. Its job's newest checkpoint is then in the cluster. Until the origin answers, the directory
// seems to have only its records.
//
// The job may have overlooked any object, so from then on the client replaces no other program's
// object that it has not read.
func (ns *Namespace) ResumeFromRecords(ctx context.Context, prefix string) error {
	f, ok := ns.finder.(*liveFinder)
	if !ok || !ns.WritesBack() || !f.findsDirty(ctx, prefix) {
		return nil
	}
	o := f.origin
	dir := directory{prefix: prefix}
	rules := f.freshness(f.revisions.Known(), o.horizon.now().sent)
	empty := &firstPage{stamp: o.horizon.now(), complete: true}
	ask := func(ctx context.Context) (*firstPage, error) { return o.fetchFirstPage(ctx, rules.failFast(), dir) }
	_, err := askUnlessDown(ctx, o, maxSilence, ask)
	if !errors.Is(err, kvd.ErrOriginUnavailable) {
		return err
	}
	o.cluster.Config().Logger.Warn("showing only what was written through the cluster until the bucket answers",
		"url", ns.Info().Origin+prefix, "cause", err.Error())
	o.fromRecords.Store(true)
	o.answers.addPage(dir, empty)
	return nil
}

// findsDirty reports whether it finds a dirty record under a prefix. It gives up soon, because a job can
// start without a quorum.
func (f *liveFinder) findsDirty(ctx context.Context, prefix string) bool {
	head, err := f.revisions.Head(ctx, read.Newest)
	if err != nil || !head.Written.Overlaps(prefix) {
		return false
	}
	ctx, cancel := f.cluster.WithFallbackTimeout(ctx)
	defer cancel()
	q := Query{Prefix: []byte(prefix)}
	for {
		written, err := f.readOverlay(ctx, q)
		if err != nil {
			return false
		}
		found := slices.ContainsFunc(written.items, func(it overlayItem) bool { return it.Dirty })
		if found || written.last == nil {
			return found
		}
		q.StartAfter = written.last
	}
}
