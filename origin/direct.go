package origin

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"github.com/kvd-io/kvd/internal/base/outage"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// Direct writes
//
// Without a cluster, a client changes the origin itself. Nothing records a change for later, so a
// call returns only when the origin has it, has refused it, or has made no progress for a timeout.
//
// Each change inspects its key, and then becomes visible through one request. That is conditional on
// the version that it replaces even if the caller has set no condition, so a request that the network
// delivers late cannot replace another version. If the request fails in a way that leaves open whether
// it took effect, the client inspects the key again, and finds
//
//   - the change's own result, so it has succeeded;
//   - the object to be replaced, so the request is repeated, and only one of the two can take effect;
//   - anything else, which may have replaced the result. The request is repeated for that version, as
//     the AWS SDKs would repeat it. The call has not returned, so either write may be the last.
//
// A change with Write.AtMostOnce, such as an append, must not be repeated in the third case, and a
// conflict would make its caller start over. It fails with ErrUncertain. For such a change, a key that is
// absent both times proves nothing either, because the result may have been deleted. Its creation is
// repeated only if the store has responded with an error of its own, or if it completes an upload that
// cannot be completed twice. Stores ask clients to retry their errors, but do not promise that those had
// no effect. Only such an error, followed by a deletion, can make it apply twice.
//
// No condition keeps a late creation from undoing the caller's next delete, and many stores ignore the
// condition of a delete. So if a request was repeated because it had stalled, the call returns only when
// the AWS SDKs would have given up on the first.
//
// S3 refuses to complete an upload under any condition if another writer has changed the key since the
// upload began. A Stream then begins another if it can still produce the parts, and otherwise fails with
// ErrOvertaken. Dropping the condition instead would let a late completion replace a newer object.
//
// A role that may only write cannot inspect a key. Its requests have no condition, like those of the AWS
// SDKs, and a change whose caller has set one is denied.

const (
	// maxRelayedSize is the size in bytes up to which downloading and uploading an object takes less
	// time than the five requests of a server-side copy.
	maxRelayedSize = 1 << 20
	// maxRequestDelay is how long a request that has stalled is expected to take effect. It is the time for
	// which boto3 waits.
	maxRequestDelay = time.Minute
	// cleanupWait is how long a failed write, and then Close, wait for the removal of its remains.
	// The origin may be the reason for the failure, so the removal goes on in the background for up
	// to cleanupTimeout.
	cleanupWait    = time.Second
	cleanupTimeout = 10 * time.Minute
)

// DirectConfig configures a [Direct]. All fields are required.
type DirectConfig struct {
	// Timeout is how long a call may go without progress. Completing an upload gets more for each part.
	Timeout time.Duration
	// Window limits the bytes that a Stream has in flight. All Streams together have at most three
	// times as much in memory: twice in flight, and once in the parts that they cannot send yet.
	Window int64
	// SpoolDir is a local directory for the parts that exceed that budget.
	SpoolDir string
	// RewriteSize is the size in bytes up to which a Stream keeps a copy of its sent parts in SpoolDir, so
	// that all of it can be read and changed after [Stream.Rewind]. It may be zero.
	RewriteSize int64
	// Changed is called after each attempt to change a key, whatever its outcome.
	Changed func(key string)
	Logger  *slog.Logger
}

// Direct reads and writes an origin for a client that has no cluster. It is safe for concurrent use.
//
// Its methods assign the ID of a [Write] and ignore Replaces. Without Approve, a Write replaces
// whatever the key has. After an error other than [ErrUncertain], the key is unchanged, except that
// without AtMostOnce, Approve may have refused an object that had already replaced the write's own.
type Direct struct {
	cfg      DirectConfig
	origin   *Origin
	newFence func() Fence // nil unless SetFence was called
	log      *directLog
	// These divide the memory budget, in bytes. See DirectConfig.Window.
	unsent, inFlight *semaphore.Weighted

	waitWarning, conditionWarning, partsWarning, copyWarning rate.Sometimes
	cleanups                                                 sync.WaitGroup
}

// OpenDirect returns a Direct for all of a store. It performs no I/O.
func OpenDirect(store Store, cfg DirectConfig) (*Direct, error) {
	o, err := OpenWritable([]Store{store}, store.URL, NewMemory(0)) // nothing calls Reserve
	if err != nil {
		return nil, err
	}
	if dir, ok := o.driver.(*dirDriver); ok {
		dir.direct = true
	}
	// The window limits the uploads. A wait for the throttle would count as a lack of progress.
	o.partitions.base.throttles[writeRequest].limit = maxConcurrency
	d := &Direct{
		cfg:      cfg,
		origin:   o,
		log:      newDirectLog(),
		unsent:   semaphore.NewWeighted(cfg.Window),
		inFlight: semaphore.NewWeighted(2 * cfg.Window),
	}
	o.FitTimeouts(min(cfg.Timeout, time.Minute)) // even without a timeout, a program is waiting
	d.waitWarning.Interval = time.Minute
	return d, nil
}

// URL returns the canonical URL of the origin.
func (d *Direct) URL() string { return d.origin.url }

// IsUnsorted is like [Origin.IsUnsorted].
func (d *Direct) IsUnsorted() bool { return d.origin.IsUnsorted() }

// MaxNameSize returns the length in bytes of the longest key that can be written.
func (d *Direct) MaxNameSize() int { return d.origin.location.MaxNameSize() }

func (d *Direct) inBucket() bool { return d.origin.location.Bucket != "" }

// Close releases the origin's connections. End all Streams first.
func (d *Direct) Close() error {
	waitAtMost(cleanupWait, d.cleanups.Wait)
	return d.origin.Close()
}

// CheckWritable creates and deletes a temporary object. It also learns whether a bucket refuses to
// create that object twice, without which [Write.ProbablyNew] has no effect. See probeMarkID for a
// role that may not delete.
func (d *Direct) CheckWritable(ctx context.Context) error {
	probe := Write{Key: newTempKey()}
	var probed bool
	err := d.step(ctx, func(ctx context.Context) (err error) {
		probed, err = d.origin.probeWithoutDelete(ctx, probe.Key)
		return err
	})
	if probed || err != nil {
		return err
	}
	if _, err := d.put(ctx, probe, inMemory()); err != nil {
		return err
	}
	if d.inBucket() {
		timeout := d.origin.writeTimeouts.start(writeTimeout)
		again := change{Write: d.prepare(probe), timeout: timeout, send: d.origin.putRequest(inMemory())}
		err := d.step(ctx, func(ctx context.Context) error {
			_, err := d.origin.send(ctx, again)
			return err
		})
		d.origin.mark.overwrite.Store(&overwriteTest{began: time.Now(), refused: errors.Is(err, errRaced)})
	}
	_, err = d.Delete(ctx, probe)
	return err
}

func newTempKey() string { return layout.TempPrefix + rand.Text() }

// Stat is like [Origin.Stat].
func (d *Direct) Stat(ctx context.Context, key string) (obj Object, err error) {
	err = d.step(ctx, func(ctx context.Context) (err error) {
		obj, err = d.origin.Stat(ctx, key)
		return err
	})
	return obj, err
}

// WriteID returns the [Write.ID] of the object at key, which is empty if kvd did not write the object.
func (d *Direct) WriteID(ctx context.Context, key string) (writeID string, err error) {
	err = d.step(ctx, func(ctx context.Context) (err error) {
		_, writeID, err = d.origin.Inspect(ctx, key)
		return err
	})
	return writeID, err
}

// InspectAhead returns the [Write.Inspected] for a change of key that is about to be made. The result may be nil.
func (d *Direct) InspectAhead(ctx context.Context, key string) (inspection *Inspection) {
	_ = d.step(ctx, func(ctx context.Context) error { // the change's own inspection reports any error
		inspection = NewInspection(d.origin.Inspect(ctx, key))
		return nil
	})
	return inspection
}

// List is like [Origin.List] or, for a shallow query, [Origin.ListDir].
func (d *Direct) List(ctx context.Context, q Query) iter.Seq2[Object, error] {
	return d.ListPage(ctx, q, nil)
}

// ListPage is like List for a caller that lists in several steps. All calls with the same kept, which may be
// nil, must have the same query except for After.
func (d *Direct) ListPage(ctx context.Context, q Query, kept *KeptScan) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		err := d.step(ctx, func(ctx context.Context) error {
			timer := progressTimerOf(ctx)
			for obj, err := range d.origin.entries(ctx, q.Prefix, d.origin.sortedPages(ctx, q, kept)) {
				timer.stop() // the caller may take any time
				if err != nil || !yield(obj, nil) {
					return err
				}
				timer.restart()
			}
			return nil
		})
		if err != nil {
			yield(Object{}, err)
		}
	}
}

// Delete deletes w.Key, and reports whether it may have existed. It calls w.Approve only if it does.
func (d *Direct) Delete(ctx context.Context, w Write) (found bool, err error) {
	w.NoSpan = true
	w = d.prepare(w)
	approve := w.Approve
	w.Approve = func(current Object, writeID string) error {
		found = true
		return approve(current, writeID)
	}
	err = d.commit(ctx, &directChange{write: w}, d.origin.Delete)
	return found, err
}

// Copy writes the contents of source to w.Key, and returns the new version. It returns [ErrChanged]
// if source.Version is no longer current.
func (d *Direct) Copy(ctx context.Context, w Write, source Object) (version string, err error) {
	w.Source = source.Key
	s := d.Create(ctx, w, StreamOptions{Size: source.Size})
	defer s.Abort()
	// More stores enforce the condition of a put than that of a completion.
	prefersPut := w.RequireCondition && source.Size < 2*PartSize(0)
	if source.Size > maxRelayedSize && !prefersPut {
		s.addCopies(source, source.Size)
	} else if err := s.CopyRange(d.Open(source), 0, source.Size); err != nil {
		return "", err
	}
	return s.Commit()
}

// checkCondition returns the error of w.Approve for what the key has now.
func (d *Direct) checkCondition(ctx context.Context, w Write) error {
	return d.step(ctx, func(ctx context.Context) error {
		current, writeID, err := d.origin.Inspect(ctx, w.Key)
		if err != nil && !errors.Is(err, ErrNotFound) {
			return err
		}
		return w.Approve(current, writeID)
	})
}

// prepare returns a caller's Write as the Origin needs it.
func (d *Direct) prepare(w Write) Write {
	w.ID, w.index = d.newWriteID(w)
	w.Replaces = ""
	w.retryUncertain = true
	if w.Approve == nil {
		w.replacesAny = d.inBucket()
		w.Approve = func(Object, string) error { return nil }
	}
	w.ClassDropped = func(class string) {
		d.cfg.Logger.Warn("the bucket does not have the storage class, so the object gets its default",
			"key", w.Key, "class", class)
	}
	w.ConditionDropped = func() {
		d.conditionWarning.Do(func() {
			d.cfg.Logger.Warn("the bucket ignores or rejects conditional writes, so kvd may overwrite a change that " +
				"another program makes to an object at the same moment")
		})
	}
	w.PartsDeleted = func() {
		d.partsWarning.Do(func() {
			d.cfg.Logger.Warn("the bucket keeps the parts of uploads, so kvd deletes them; " +
				"turn off its soft delete, which charges for deleted objects")
		})
	}
	return w
}

// put writes an object with one request, and returns its version.
func (d *Direct) put(ctx context.Context, w Write, data content) (version string, err error) {
	err = d.commit(ctx, &directChange{write: d.prepare(w)}, func(ctx context.Context, w Write) error {
		obj, err := d.origin.put(ctx, w, data)
		version = obj.Version
		return d.origin.wrap("write", w.Key, err)
	})
	return version, err
}

var errNotRepeatable = errors.New("the store did not confirm the request, and repeating it could apply " +
	"it twice; check the object before you try again")

// A directChange decides from the earlier attempts at a change whether another is safe.
type directChange struct {
	write          Write
	consumesUpload bool          // the store refuses the request once it has taken effect
	extraTime      time.Duration // is added to the timeout

	replaced   Object // what the key had before the latest request
	replacedID string // of the write that made replaced
	uncertain  bool   // a request may have taken effect
	unanswered bool   // the store has not responded to such a request
	refused    bool   // the caller's Approve has returned an error

	sent       time.Time // when the latest request began
	stalled    time.Time // the same for the latest that has stalled
	duplicated bool      // another request has followed one that stalled
}

// approve implements [Write.Approve].
func (c *directChange) approve(current Object, writeID string) error {
	// In S3, a later write of the same bytes has the same version.
	unchanged := current.Version == c.replaced.Version && writeID == c.replacedID &&
		current.ModTime.Equal(c.replaced.ModTime)
	mayBeReplaced := c.uncertain && !unchanged
	mayBeDeleted := c.unanswered && current.Version == "" && !c.consumesUpload
	if c.write.AtMostOnce && (mayBeReplaced || mayBeDeleted) {
		return errNotRepeatable
	}
	c.replaced = current
	c.replacedID = writeID
	c.sent = time.Now()
	err := c.write.Approve(current, writeID)
	c.refused = err != nil
	return err
}

// record takes the outcome of a request.
func (c *directChange) record(err error) {
	c.duplicated = !c.stalled.IsZero()
	if errors.Is(err, errStalled) {
		c.stalled = c.sent
	}
	if errors.Is(err, ErrUncertain) || errors.Is(err, ErrInternal) {
		c.uncertain = true
	}
	if errors.Is(err, ErrUncertain) {
		c.unanswered = true
	}
}

// commit has publish go on until the outcome of a change is known, another attempt would be unsafe, or
// the timeout has passed.
func (d *Direct) commit(ctx context.Context, c *directChange, publish func(context.Context, Write) error) error {
	ctx = d.BeginChange(ctx)
	w := c.write
	defer d.log.acknowledge(w.index)
	w.Approve = c.approve
	w.attempted = c.record
	if !isHidden(w.Key) {
		defer d.cfg.Changed(w.Key)
	}
	timeout := max(d.cfg.Timeout, d.cfg.Timeout+c.extraTime) // the sum may overflow
	err := d.stepWithTimeout(ctx, timeout, func(ctx context.Context) error { return publish(ctx, w) })
	if err == nil && c.duplicated && !isHidden(w.Key) {
		expiry := c.stalled.Add(min(d.cfg.Timeout, maxRequestDelay))
		syncutil.Sleep(ctx, time.Until(expiry))
	}
	if c.refused && !w.AtMostOnce {
		return err // the key has another's write, and the caller may start over
	}
	if err != nil && c.uncertain {
		return &UncertainError{Cause: err}
	}
	return err
}

// An UncertainError is an [ErrUncertain] with the reason why no further request was made. It does not wrap that,
// which may claim that the key is unchanged.
type UncertainError struct{ Cause error }

func (e *UncertainError) Error() string { return fmt.Sprintf("%v: %v", ErrUncertain, e.Cause) }
func (*UncertainError) Unwrap() error   { return ErrUncertain }

// step calls f with a context whose requests are retried through an outage, and which ends when they
// have made no progress for the timeout. That pauses as package outage describes.
func (d *Direct) step(ctx context.Context, f func(context.Context) error) error {
	return d.stepWithTimeout(ctx, d.cfg.Timeout, f)
}

func (d *Direct) stepWithTimeout(ctx context.Context, timeout time.Duration, f func(context.Context) error) error {
	watched, timer := withProgressTimer(ctx, timeout)
	defer timer.close()
	var failure atomic.Pointer[error]
	err := f(WithRetryPolicy(watched, func(_ time.Duration, err error) bool {
		if watched.Err() == nil {
			failure.Store(&err)
			d.waitWarning.Do(func() { d.cfg.Logger.Warn("waiting for "+d.URL(), "err", err) })
		}
		if outage.Tracked(ctx) && d.origin.HasWorked() {
			outage.Report(ctx, fmt.Errorf("%s: %w", d.URL(), err))
			timer.restart()
		}
		return true
	}))
	if timedOut := errors.Is(err, context.Canceled) && ctx.Err() == nil; !timedOut {
		return err
	}
	cause := *cmp.Or(failure.Load(), &errStalled)
	return fmt.Errorf("%s: no progress for %v (%w): %w", d.URL(), timeout, context.DeadlineExceeded, cause)
}

// cleanUp removes something that a write has left. It waits for that only briefly.
func (d *Direct) cleanUp(remove func(context.Context) error) {
	done := make(chan struct{})
	d.cleanups.Go(func() {
		defer close(done)
		ctx, cancel := context.WithTimeout(d.origin.monitor.ctx, cleanupTimeout)
		defer cancel()
		ctx = WithRetryPolicy(ctx, func(time.Duration, error) bool { return true })
		if err := remove(ctx); err != nil {
			d.cfg.Logger.Warn("failed to remove an unfinished upload; delete it, or let a lifecycle rule do so", "err", err)
		}
	})
	waitAtMost(cleanupWait, func() { <-done })
}

func waitAtMost(limit time.Duration, wait func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		wait()
	}()
	select {
	case <-done:
	case <-time.After(limit):
	}
}

// A directUpload is an upload of a Direct. The caller must abort it, which does nothing once it is
// complete.
type directUpload struct {
	direct *Direct
	write  Write
	upload Upload
	ended  bool
}

func (d *Direct) createUpload(ctx context.Context, w Write) (*directUpload, error) {
	w.NoSpan = w.NoSpan || w.OrderedByCommit
	u := &directUpload{direct: d, write: d.prepare(w)}
	u.write.ID += startSuffix
	err := d.step(ctx, func(ctx context.Context) (err error) {
		u.upload, err = d.origin.createUpload(ctx, u.write)
		return err
	})
	if err != nil {
		return nil, err
	}
	return u, nil
}

// putPart is safe for concurrent use.
func (u *directUpload) putPart(ctx context.Context, p Part, data content) (tag string, err error) {
	err = u.direct.step(ctx, func(ctx context.Context) (err error) {
		p, err = u.direct.origin.putPart(ctx, u.upload, p, data)
		return err
	})
	return p.Tag, err
}

func (u *directUpload) copyParts(ctx context.Context, source Object, parts []*sizedPart) error {
	return u.direct.step(ctx, func(ctx context.Context) error {
		return u.direct.origin.copyParts(ctx, u.upload, source, parts)
	})
}

func (u *directUpload) complete(ctx context.Context, parts []Part) (version string, err error) {
	_, keepsParts := u.direct.origin.driver.(Assembler)
	c := &directChange{write: u.write, consumesUpload: !keepsParts, extraTime: completionTime(parts)}
	err = u.direct.commit(ctx, c, func(ctx context.Context, w Write) error {
		obj, err := u.direct.origin.Complete(ctx, w, u.upload, parts)
		version = obj.Version
		return err
	})
	u.ended = err == nil
	return version, err
}

func (u *directUpload) abort() {
	if !u.ended {
		u.ended = true
		u.direct.cleanUp(func(ctx context.Context) error { return u.direct.origin.Abort(ctx, u.upload) })
	}
}
