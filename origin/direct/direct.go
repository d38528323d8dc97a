package direct

import (
	"cmp"
	"context"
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
	"github.com/kvd-io/kvd/origin"
)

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

// Config configures a [Direct]. All fields are required.
type Config struct {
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
// Its methods assign the ID of a [origin.Write] and ignore Replaces. Without Approve, a Write replaces
// whatever the key has. After an error other than [origin.ErrUncertain], the key is unchanged, except that
// without AtMostOnce, Approve may have refused an object that had already replaced the write's own.
type Direct struct {
	cfg      Config
	origin   *origin.Origin
	newFence func() origin.Fence // nil unless SetFence was called
	log      *directLog
	// These divide the memory budget, in bytes. See Config.Window.
	unsent, inFlight *semaphore.Weighted

	waitWarning, conditionWarning, partsWarning, copyWarning rate.Sometimes
	cleanups                                                 sync.WaitGroup
}

// Open returns a Direct for all of a store. It performs no I/O.
func Open(store origin.Store, cfg Config) (*Direct, error) {
	o, err := origin.OpenWritable([]origin.Store{store}, store.URL, origin.NewMemory(0)) // nothing calls Reserve
	if err != nil {
		return nil, err
	}
	o.UseWithoutCluster()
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
func (d *Direct) URL() string { return d.origin.URL() }

// IsUnsorted is like [origin.Origin.IsUnsorted].
func (d *Direct) IsUnsorted() bool { return d.origin.IsUnsorted() }

// MaxNameSize returns the length in bytes of the longest key that can be written.
func (d *Direct) MaxNameSize() int { return d.origin.Location().MaxNameSize() }

func (d *Direct) inBucket() bool { return d.origin.Location().Bucket != "" }

// Close releases the origin's connections. End all Streams first.
func (d *Direct) Close() error {
	waitAtMost(cleanupWait, d.cleanups.Wait)
	return d.origin.Close()
}

// CheckLinks is [origin.Origin.CheckLinks].
func (d *Direct) CheckLinks(ctx context.Context, key string, kind origin.ChangeKind) error {
	return d.origin.CheckLinks(ctx, key, kind)
}

// CheckWritable creates and deletes a temporary object. It also learns whether a bucket refuses to
// create that object twice, without which [origin.Write.ProbablyNew] has no effect. See probeMarkID for a
// role that may not delete.
func (d *Direct) CheckWritable(ctx context.Context) error {
	probe := origin.Write{Key: origin.NewTempKey()}
	var probed bool
	err := d.step(ctx, func(ctx context.Context) (err error) {
		probed, err = d.origin.ProbeWithoutDelete(ctx, probe.Key)
		return err
	})
	if probed || err != nil {
		return err
	}
	if _, err := d.put(ctx, probe, origin.InMemory()); err != nil {
		return err
	}
	if d.inBucket() {
		d.origin.TestOverwrite(d.prepare(probe), func(send func(context.Context) error) error { return d.step(ctx, send) })
	}
	_, err = d.Delete(ctx, probe)
	return err
}

// Stat is like [origin.Origin.Stat].
func (d *Direct) Stat(ctx context.Context, key string) (obj origin.Object, err error) {
	err = d.step(ctx, func(ctx context.Context) (err error) {
		obj, err = d.origin.Stat(ctx, key)
		return err
	})
	return obj, err
}

// WriteID returns the [origin.Write.ID] of the object at key, which is empty if kvd did not write the object.
func (d *Direct) WriteID(ctx context.Context, key string) (writeID string, err error) {
	err = d.step(ctx, func(ctx context.Context) (err error) {
		_, writeID, err = d.origin.Inspect(ctx, key)
		return err
	})
	return writeID, err
}

// InspectAhead returns the [origin.Write.Inspected] for a change of key that is about to be made.
// The result may be nil.
func (d *Direct) InspectAhead(ctx context.Context, key string) (inspection *origin.Inspection) {
	_ = d.step(ctx, func(ctx context.Context) error { // the change's own inspection reports any error
		inspection = origin.NewInspection(d.origin.Inspect(ctx, key))
		return nil
	})
	return inspection
}

// List is like [origin.Origin.List] or, for a shallow query, [origin.Origin.ListDir].
func (d *Direct) List(ctx context.Context, q origin.Query) iter.Seq2[origin.Object, error] {
	return d.ListPage(ctx, q, nil)
}

// ListPage is like List for a caller that lists in several steps. All calls with the same kept, which may be
// nil, must have the same query except for After.
func (d *Direct) ListPage(ctx context.Context, q origin.Query, kept *origin.KeptScan) iter.Seq2[origin.Object, error] {
	return func(yield func(origin.Object, error) bool) {
		err := d.step(ctx, func(ctx context.Context) error {
			timer := origin.ProgressTimerOf(ctx)
			for obj, err := range d.origin.ListKept(ctx, q, kept) {
				timer.Stop() // the caller may take any time
				if err != nil || !yield(obj, nil) {
					return err
				}
				timer.Restart()
			}
			return nil
		})
		if err != nil {
			yield(origin.Object{}, err)
		}
	}
}

// Delete deletes w.Key, and reports whether it may have existed. It calls w.Approve only if it does.
func (d *Direct) Delete(ctx context.Context, w origin.Write) (found bool, err error) {
	w.NoSpan = true
	w = d.prepare(w)
	approve := w.Approve
	w.Approve = func(current origin.Object, writeID string) error {
		found = true
		return approve(current, writeID)
	}
	err = d.commit(ctx, &directChange{write: w}, d.origin.Delete)
	return found, err
}

// Copy writes the contents of source to w.Key, and returns the new version. It returns [origin.ErrChanged]
// if source.Version is no longer current.
func (d *Direct) Copy(ctx context.Context, w origin.Write, source origin.Object) (version string, err error) {
	w.Source = source.Key
	s := d.Create(ctx, w, StreamOptions{Size: source.Size})
	defer s.Abort()
	// More stores enforce the condition of a put than that of a completion.
	prefersPut := w.RequireCondition && source.Size < 2*origin.PartSize(0)
	if source.Size > maxRelayedSize && !prefersPut {
		s.addCopies(source, source.Size)
	} else if err := s.CopyRange(d.Open(source), 0, source.Size); err != nil {
		return "", err
	}
	return s.Commit()
}

// checkCondition returns the error of w.Approve for what the key has now.
func (d *Direct) checkCondition(ctx context.Context, w origin.Write) error {
	return d.step(ctx, func(ctx context.Context) error {
		current, writeID, err := d.origin.Inspect(ctx, w.Key)
		if err != nil && !errors.Is(err, origin.ErrNotFound) {
			return err
		}
		return w.Approve(current, writeID)
	})
}

// prepare returns a caller's Write as the Origin needs it.
func (d *Direct) prepare(w origin.Write) origin.Write {
	w.ID, w.Index = d.newWriteID(w)
	w.Replaces = ""
	w.RetryUncertain = true
	if w.Approve == nil {
		w.ReplacesAny = d.inBucket()
		w.Approve = func(origin.Object, string) error { return nil }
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
func (d *Direct) put(ctx context.Context, w origin.Write, data origin.Content) (version string, err error) {
	err = d.commit(ctx, &directChange{write: d.prepare(w)}, func(ctx context.Context, w origin.Write) error {
		obj, err := d.origin.PutContent(ctx, w, data)
		version = obj.Version
		return err
	})
	return version, err
}

var errNotRepeatable = errors.New("the store did not confirm the request, and repeating it could apply " +
	"it twice; check the object before you try again")

// A directChange decides from the earlier attempts at a change whether another is safe.
type directChange struct {
	write          origin.Write
	consumesUpload bool          // the store refuses the request once it has taken effect
	extraTime      time.Duration // is added to the timeout

	replaced   origin.Object // what the key had before the latest request
	replacedID string        // of the write that made replaced
	uncertain  bool          // a request may have taken effect
	unanswered bool          // the store has not responded to such a request
	refused    bool          // the caller's Approve has returned an error

	sent       time.Time // when the latest request began
	stalled    time.Time // the same for the latest that has stalled
	duplicated bool      // another request has followed one that stalled
}

// approve implements [origin.Write.Approve].
func (c *directChange) approve(current origin.Object, writeID string) error {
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
	if errors.Is(err, origin.ErrStalled) {
		c.stalled = c.sent
	}
	if errors.Is(err, origin.ErrUncertain) || errors.Is(err, origin.ErrInternal) {
		c.uncertain = true
	}
	if errors.Is(err, origin.ErrUncertain) {
		c.unanswered = true
	}
}

// commit has publish go on until the outcome of a change is known, another attempt would be unsafe, or
// the timeout has passed.
func (d *Direct) commit(ctx context.Context, c *directChange, publish func(context.Context, origin.Write) error) error {
	ctx = d.BeginChange(ctx)
	w := c.write
	defer d.log.acknowledge(w.Index)
	w.Approve = c.approve
	w.Attempted = c.record
	if !origin.IsHidden(w.Key) {
		defer d.cfg.Changed(w.Key)
	}
	timeout := max(d.cfg.Timeout, d.cfg.Timeout+c.extraTime) // the sum may overflow
	err := d.stepWithTimeout(ctx, timeout, func(ctx context.Context) error { return publish(ctx, w) })
	if err == nil && c.duplicated && !origin.IsHidden(w.Key) {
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

// An UncertainError is an [origin.ErrUncertain] with the reason why no further request was made. It does not wrap that,
// which may claim that the key is unchanged.
type UncertainError struct{ Cause error }

func (e *UncertainError) Error() string { return fmt.Sprintf("%v: %v", origin.ErrUncertain, e.Cause) }
func (*UncertainError) Unwrap() error   { return origin.ErrUncertain }

// step calls f with a context whose requests are retried through an outage, and which ends when they
// have made no progress for the timeout. That pauses as package outage describes.
func (d *Direct) step(ctx context.Context, f func(context.Context) error) error {
	return d.stepWithTimeout(ctx, d.cfg.Timeout, f)
}

func (d *Direct) stepWithTimeout(ctx context.Context, timeout time.Duration, f func(context.Context) error) error {
	watched, timer := origin.WithProgressTimer(ctx, timeout)
	defer timer.Close()
	var failure atomic.Pointer[error]
	err := f(origin.WithRetryPolicy(watched, func(_ time.Duration, err error) bool {
		if watched.Err() == nil {
			failure.Store(&err)
			d.waitWarning.Do(func() { d.cfg.Logger.Warn("waiting for "+d.URL(), "err", err) })
		}
		if outage.Tracked(ctx) && d.origin.HasWorked() {
			outage.Report(ctx, fmt.Errorf("%s: %w", d.URL(), err))
			timer.Restart()
		}
		return true
	}))
	if timedOut := errors.Is(err, context.Canceled) && ctx.Err() == nil; !timedOut {
		return err
	}
	cause := *cmp.Or(failure.Load(), &origin.ErrStalled)
	return fmt.Errorf("%s: no progress for %v (%w): %w", d.URL(), timeout, context.DeadlineExceeded, cause)
}

// cleanUp removes something that a write has left. It waits for that only briefly.
func (d *Direct) cleanUp(remove func(context.Context) error) {
	done := make(chan struct{})
	d.cleanups.Go(func() {
		defer close(done)
		ctx, cancel := context.WithTimeout(d.origin.Lifetime(), cleanupTimeout)
		defer cancel()
		ctx = origin.WithRetryPolicy(ctx, func(time.Duration, error) bool { return true })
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
	write  origin.Write
	upload origin.Upload
	ended  bool
}

func (d *Direct) createUpload(ctx context.Context, w origin.Write) (*directUpload, error) {
	w.NoSpan = w.NoSpan || w.OrderedByCommit
	u := &directUpload{direct: d, write: d.prepare(w)}
	u.write.ID += origin.StartSuffix
	err := d.step(ctx, func(ctx context.Context) (err error) {
		u.upload, err = d.origin.CreateAnyUpload(ctx, u.write)
		return err
	})
	if err != nil {
		return nil, err
	}
	return u, nil
}

// putPart is safe for concurrent use.
func (u *directUpload) putPart(ctx context.Context, p origin.Part, data origin.Content) (tag string, err error) {
	err = u.direct.step(ctx, func(ctx context.Context) (err error) {
		p, err = u.direct.origin.PutPartContent(ctx, u.upload, p, data)
		return err
	})
	return p.Tag, err
}

func (u *directUpload) copyParts(ctx context.Context, source origin.Object, parts []*origin.SizedPart) error {
	return u.direct.step(ctx, func(ctx context.Context) error {
		return u.direct.origin.CopySizedParts(ctx, u.upload, source, parts)
	})
}

func (u *directUpload) complete(ctx context.Context, parts []origin.Part) (version string, err error) {
	keepsParts := u.direct.origin.KeepsParts()
	c := &directChange{write: u.write, consumesUpload: !keepsParts, extraTime: origin.CompletionTime(parts)}
	err = u.direct.commit(ctx, c, func(ctx context.Context, w origin.Write) error {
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
