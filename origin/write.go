package origin

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

// Errors from writes can also wrap one of these.
var (
	// ErrConflict means that the origin does not have the version that a write was to replace. The
	// error is a [*ConflictError].
	ErrConflict = errors.New("the object was changed outside kvd")
	// ErrFull means that the store has no space left, or that a quota is exhausted.
	ErrFull = errors.New("out of space")
	// ErrNoUpload means that an upload has ended or lacks a part. Start another.
	ErrNoUpload = errors.New("the upload is incomplete or has expired")
	// ErrOvertaken means that the store refuses to complete an upload, whatever its condition, because the
	// key was written or deleted after the upload began. S3 does that. Start another.
	ErrOvertaken = errors.New("another writer changed the object during its upload")
	// ErrUncertain means that a write was sent and may still take effect. After any other error the
	// store is done with it, so Inspect shows whether it has.
	ErrUncertain = errors.New("outcome unknown")
)

// A ConflictError describes what an origin has in place of the expected version.
type ConflictError struct {
	Current Object // its Version is empty if the key does not exist
	WriteID string // of the write that made Current, if kvd did
}

func (e *ConflictError) Error() string {
	if e.Current.Version == "" {
		return "the object was deleted outside kvd"
	}
	return ErrConflict.Error()
}

// Is reports whether target is ErrConflict.
func (*ConflictError) Is(target error) bool { return target == ErrConflict }

// A Write describes a new version of an object.
type Write struct {
	Key string
	// ID is unique to this value of the key, and the same in every attempt to write it. It is stored
	// with the object, and has at most 128 bytes of printable ASCII. Compare IDs with [SameWrite].
	ID string
	// Replaces is the version that the origin must have. If it is empty, the key must not exist.
	Replaces string
	// Exclusive is set by [Origin.Create]. A driver that cannot check atomically that the key does not
	// exist then fails with [ErrNotAtomic].
	Exclusive bool
	// RequireCondition means that the user has asked for the condition. If a bucket rejects or
	// ignores it, the write fails with [ErrNotAtomic]. See checkEnforced for deletes. If Approve accepts
	// only an absent key, set ProbablyNew too.
	RequireCondition bool
	// Unconditional is set by the Origin if it may not find out what the key has. A bucket's driver then
	// ignores Replaces.
	Unconditional bool
	// TempDir is set by the Origin to the directory whose UploadDir takes the write's temporary objects.
	TempDir string
	// ProbablyNew tells [Origin.Put] that the key is expected not to exist, and that this is the first
	// attempt. If the store enforces conditions, Put then inspects the key only after a refusal.
	ProbablyNew bool
	// Inspected, if set, saves the first attempt its own inspection of the key, unless it has expired.
	Inspected *Inspection
	// Approve, if set, takes the place of Replaces. It is called before each request with what the key
	// has, whose Version is empty if that is nothing, and the ID of the write that made it. If it returns
	// nil, the request is conditional on that version. Otherwise the write fails with its error.
	Approve func(current Object, writeID string) error
	// AtMostOnce keeps a direct.Direct from repeating a request that may have taken effect, if the key has
	// changed since.
	AtMostOnce bool
	// NoSpan keeps a direct.Direct from recording the write as concurrent with any other.
	NoSpan bool
	// OrderedByCommit means that the write must follow all that have returned before its commit. A direct.Direct must
	// choose the span of a multipart upload before it knows those, so such an upload gets none.
	OrderedByCommit bool
	// Began, if set, is the result of direct.Direct.Acknowledged when the bulk operation of this write began. Without
	// it, the write begins when it is committed, or when its multipart upload is created.
	Began uint64
	// Source is the key that the object is a copy of, if any. A directory gives a new file the permissions
	// of that one.
	Source string
	// CopiesParts means that the write's upload may get parts by a server-side copy, which some
	// buckets refuse otherwise.
	CopiesParts bool
	// These are as in [layout.Attributes], and are stored as far as the store can represent them.
	ContentType string
	Metadata    map[string]string
	Headers     map[string]string
	// ClassDropped, if set, is called when a bucket gets the object without its storage class, because it
	// does not have that class.
	ClassDropped func(class string)
	// ConditionDropped, if set, is called when a bucket gets the object without a condition, because it
	// does not enforce it. A change that another program made just before is then overwritten.
	ConditionDropped func()
	// PartsDeleted, if set, is called when a bucket has kept the parts of a completed upload as objects, so
	// that kvd had to delete them. A bucket with soft delete goes on charging for those.
	PartsDeleted func()

	// RetryUncertain makes the Origin go on after ErrUncertain, for a caller that does not track late
	// requests. Approve then decides whether another request is safe.
	RetryUncertain bool
	// ReplacesAny means that the caller has set no condition, so a role that may not read can make the write.
	ReplacesAny bool
	Attempted   func(error) // if set, takes the outcome of each request that can change the key
	Index       uint64      // in the log of a direct.Direct; zero for a write without a span
}

// An Inspection is an earlier result of [Origin.Inspect]. In a series of deletes, it lets each key be inspected
// while the previous delete is in flight.
type Inspection struct {
	object  Object // its Version is empty if the key does not exist
	writeID string
	expires time.Time
}

// maxInspectionAge limits how long a change may have waited for its turn since its Inspection ended. A service
// that ignores conditions loses what another program writes in that time.
const maxInspectionAge = 250 * time.Millisecond

// NewInspection takes the results of an Inspect that has just returned. It returns nil if that call has failed,
// which leaves the error to the change's own inspection.
func NewInspection(obj Object, writeID string, err error) *Inspection {
	if err != nil && !errors.Is(err, ErrNotFound) {
		return nil
	}
	return &Inspection{object: obj, writeID: writeID, expires: time.Now().Add(maxInspectionAge)}
}

// An Upload collects the parts of an object, which stay invisible until it is completed. Any node can
// continue an upload that another has created.
type Upload struct{ Key, ID string }

// A Part is a range of an upload.
type Part struct {
	Number int    // from 1
	Offset int64  // in the object
	Tag    string // the store's receipt
}

// A Writer is the half of a [Driver] that changes an origin. If a condition does not hold, it returns
// [ErrChanged]. It marks an [ErrUnavailable] with [Answered] if the request cannot take effect later.
type Writer interface {
	// Prepare creates what must exist before the first write.
	Prepare(ctx context.Context) error
	// Inspect is like Stat, but also returns the ID of the write that made the version, if it has one.
	// Writers take ErrNotFound for a deletion, so it must not stand for a bucket that may come back.
	Inspect(ctx context.Context, key string) (obj Object, writeID string, err error)
	Put(ctx context.Context, w Write, data *Payload) (version string, err error)
	// Delete gets an empty w.Replaces only in a bucket, for a key that is not known to exist.
	Delete(ctx context.Context, w Write) error

	CreateUpload(ctx context.Context, w Write) (id string, err error)
	PutPart(ctx context.Context, u Upload, p Part, data *Payload) (tag string, err error)
	// CopyPart fills a part with a range of an object. An [Assembler] and a directory get only whole
	// objects, as the first part, because they can share the data of those.
	CopyPart(ctx context.Context, u Upload, p Part, source Range) (tag string, err error)
	Complete(ctx context.Context, w Write, u Upload, parts []Part) (version string, err error)
	Abort(ctx context.Context, u Upload) error
}

// An Assembler is a [Writer] whose Complete begins with requests that have no visible effect. Its
// parts are objects, so unlike other Writers it may be able to complete an upload twice.
type Assembler interface {
	// Assemble makes those requests, so that a later Complete with the same parts need not.
	Assemble(ctx context.Context, u Upload, parts []Part) error
}

type answer struct{ error }

func (a answer) Unwrap() error { return a.error }

// Answered marks the error of a request that cannot take effect later, because the store itself has
// answered it or it was never sent.
func Answered(err error) error { return answer{err} }

const (
	// UploadDir is the directory of an origin that holds unfinished uploads, in stores that have no
	// other place for them. Listings omit it.
	UploadDir = layout.UploadDir

	// The limit of S3, which is the lowest.
	MaxParts = 10000
)

func IsHidden(key string) bool {
	return IsTemp(key) || inDir(key, UploadDir) || inDir(key, MarkDir)
}

// IsTemp reports whether key names a temporary object of a direct.Direct.
func IsTemp(key string) bool {
	return strings.HasPrefix(key[strings.LastIndexByte(key, '/')+1:], layout.TempPrefix)
}

func inDir(key, dir string) bool {
	return strings.HasPrefix(key, dir+"/") || strings.Contains(key, "/"+dir+"/")
}

// CheckWriteKey returns [ErrInvalidKey] unless an object can be written at key.
func CheckWriteKey(key string) error {
	if err := layout.CheckNewName(key, layout.MaxNameSize); err != nil {
		return fmt.Errorf("%w: %w", ErrInvalidKey, err)
	}
	return nil
}

// PartSize returns the size in bytes of all but the last part of an object. It is a multiple of 1 MiB.
// A part stays in memory while one connection sends it, so small ones allow more connections.
//
// Upload queues record the parts that they have sent by number, so the result is part of kvd's format.
func PartSize(objectSize int64) int64 {
	const mib = 1 << 20
	return max(8, (objectSize+MaxParts*mib-1)/(MaxParts*mib)) * mib
}

// OpenWritable is like Open, for an origin that kvd also writes. Such an origin may have no objects.
func OpenWritable(stores []Store, url string, memory *Memory) (*Origin, error) {
	o, err := Open(stores, url, memory)
	if err != nil {
		return nil, err
	}
	o.mayBeEmpty = true
	return o, nil
}

// CheckWritable verifies that objects can be written, listed and read. It creates the
// origin's directory if necessary.
func (o *Origin) CheckWritable(ctx context.Context) error {
	if err := o.invisibleWrite(ctx, "", o.driver.Prepare); err != nil {
		return o.wrap("create", "", err)
	}
	if err := o.ProbeWrite(ctx); err != nil {
		return err
	}
	return o.Check(ctx)
}

// ProbeWrite writes a hidden object, and deletes it if it may. Unlike CheckWritable, it fails if the
// origin's directory is missing.
func (o *Origin) ProbeWrite(ctx context.Context) error {
	probed, err := o.ProbeWithoutDelete(ctx, o.probeKey(rand.Text()))
	if probed || err != nil {
		return err
	}
	return o.WithProbeObject(ctx, func(ProbeObject) error { return nil })
}

func (o *Origin) probeKey(id string) string { return o.markedDir("") + UploadDir + "/probe-" + id }

// WithProbeObject writes a hidden object, calls f, and deletes the object if it may.
func (o *Origin) WithProbeObject(ctx context.Context, f func(ProbeObject) error) error {
	id := rand.Text()
	probe, err := o.put(ctx, Write{Key: o.probeKey(id), ID: id}, InMemory([]byte(id)))
	if err != nil {
		return fmt.Errorf("%s: write a test object: %w", o.url, err)
	}
	err = f(ProbeObject{o, probe.Key})
	deleteErr := o.delete(ctx, Write{Key: probe.Key, Replaces: probe.Version})
	if errors.Is(deleteErr, ErrDenied) {
		return err
	}
	return cmp.Or(err, o.wrap("delete", probe.Key, deleteErr))
}

// Inspect is like Stat, but also returns the ID of the Write that made the current version. The ID is
// empty if another program did.
func (o *Origin) Inspect(ctx context.Context, key string) (obj Object, writeID string, err error) {
	obj, writeID, err = o.inspect(ctx, key)
	return obj, writeID, o.wrap("stat", key, err)
}

func (o *Origin) inspect(ctx context.Context, key string) (obj Object, writeID string, err error) {
	if err := o.checkMark(ctx, key); err != nil {
		return Object{}, "", err
	}
	err = o.request(ctx, key, func(ctx context.Context) (err error) {
		obj, writeID, err = o.driver.Inspect(ctx, key)
		return err
	})
	return obj, writeID, err
}

// Put writes an object, and returns its key and version. If the
// origin already has the result of w, it succeeds without writing, so it can be repeated after
// [ErrUncertain] or a crash.
func (o *Origin) Put(ctx context.Context, w Write, data []byte) (Object, error) {
	if err := CheckWriteKey(strings.TrimSuffix(w.Key, "/")); err != nil {
		return Object{}, o.wrap("write", w.Key, err)
	}
	return o.PutContent(ctx, w, InMemory(data))
}

func (o *Origin) put(ctx context.Context, w Write, data Content) (Object, error) {
	return o.publish(ctx, change{
		Write:        w,
		timeout:      o.writeTimeouts.start(writeTimeout),
		done:         w.made,
		assumeAbsent: w.ProbablyNew && o.refusesOverwrites(ctx, w.Key),
		send:         o.putRequest(data),
	})
}

func (o *Origin) putRequest(data Content) func(context.Context, Write) (string, error) {
	return func(ctx context.Context, w Write) (string, error) {
		return data.lend(ctx, func(ctx context.Context, payload *Payload) (string, error) {
			return o.driver.Put(ctx, w, payload)
		})
	}
}

func (w Write) made(_ Object, writeID string) bool { return SameWrite(writeID, w.ID) }

// Assemble does as much of Complete as readers cannot see. It is optional: a writer that must wait for
// earlier changes calls it first, so that later changes wait less. Complete must get the same parts.
func (o *Origin) Assemble(ctx context.Context, u Upload, parts []Part) error {
	assembler, ok := o.driver.(Assembler)
	if !ok {
		return nil
	}
	// An attempt continues where the previous one has ended, so the usual timeout suffices.
	err := o.invisibleWrite(ctx, u.Key, func(ctx context.Context) error { return assembler.Assemble(ctx, u, parts) })
	return o.wrap("upload", u.Key, err)
}

// Complete is like Put for an object that consists of the parts of an upload, in order. If it succeeds,
// the upload has ended. After [ErrNoUpload] or [ErrOvertaken], only another upload can succeed.
func (o *Origin) Complete(ctx context.Context, w Write, u Upload, parts []Part) (Object, error) {
	completed := false
	obj, err := o.publish(ctx, change{
		Write:   w,
		timeout: o.writeTimeouts.startCompletion(parts),
		done:    w.made,
		send: func(ctx context.Context, w Write) (string, error) {
			version, err := o.driver.Complete(ctx, w, u, parts)
			completed = err == nil
			return version, err
		},
		kind: completeChange,
	})
	if err == nil && !completed { // the object may have come from another upload
		return obj, o.Abort(ctx, u)
	}
	return obj, o.wrap("write", w.Key, err)
}

// Delete deletes w.Key under w's condition. It succeeds if the key does not exist.
func (o *Origin) Delete(ctx context.Context, w Write) error {
	return o.wrap("delete", w.Key, o.delete(ctx, w))
}

func (o *Origin) delete(ctx context.Context, w Write) error {
	_, err := o.publish(ctx, change{
		Write:   w,
		timeout: o.writeTimeouts.start(writeTimeout),
		done:    func(current Object, _ string) bool { return current.Version == "" },
		send: func(ctx context.Context, w Write) (string, error) {
			return "", o.driver.Delete(ctx, w)
		},
		kind: deleteChange,
	})
	return err
}

// A change is a conditional request whose effect is visible in the origin.
type change struct {
	Write
	timeout *requestTimeout
	kind    changeKind
	// assumeAbsent makes the first attempt skip the inspection, and rely on its condition alone.
	assumeAbsent bool
	// done reports whether the key's current state is the result of the change.
	done func(current Object, writeID string) bool
	send func(context.Context, Write) (version string, err error)
}

// approve returns nil if w may replace the key's current state.
func (w Write) approve(current Object, writeID string) error {
	if w.Approve != nil {
		return w.Approve(current, writeID)
	}
	if current.Version != w.Replaces {
		return &ConflictError{Current: current, WriteID: writeID}
	}
	return nil
}

// errRaced means that the object changed between its inspection and a conditional request.
var errRaced = fmt.Errorf("%w: the store rejects a condition that appears to hold; "+
	"check whether another program keeps writing the key", ErrUnavailable)

// errUploadRefused takes the place of errRaced if a store keeps refusing a completion although the key does
// not change. The fault is then in the upload. For example, a service may report an expired upload as a
// missing key.
var errUploadRefused = fmt.Errorf("%w: the store keeps rejecting a condition that holds", ErrNoUpload)

// A refusalCounter counts the consecutive requests that were refused although they named the same version.
type refusalCounter struct {
	version string
	count   int
}

// add takes the outcome of a request that was to replace a version, and returns the count.
func (r *refusalCounter) add(version string, err error) int {
	switch {
	case !errors.Is(err, errRaced):
		*r = refusalCounter{}
	case version != r.version:
		*r = refusalCounter{version: version, count: 1}
	default:
		r.count++
	}
	return r.count
}

// repeatable makes repeat go on after an error.
type repeatable struct{ error }

func (repeatable) Unwrap() error { return ErrUnavailable }

// publish makes a change. Each attempt inspects the key first. That recognizes an earlier attempt
// whose response was lost, and protects other writers in a store that ignores conditions, except for
// the moment between the two requests. Neither reason applies to a change with assumeAbsent.
func (o *Origin) publish(ctx context.Context, c change) (Object, error) {
	if err := o.checkEnforced(ctx, c.kind, c.Write); err != nil {
		return Object{}, err
	}
	result := Object{Key: c.Key}
	inspect := func() (Object, string, error) {
		if c.assumeAbsent {
			c.assumeAbsent = false
			return Object{}, "", o.checkMark(ctx, c.Key)
		}
		if earlier := c.Inspected; earlier != nil && time.Now().Before(earlier.expires) {
			c.Inspected = nil
			return earlier.object, earlier.writeID, nil
		}
		return o.inspect(ctx, c.Key)
	}
	var pendingUntil time.Time // until when the store may be working on a request that it has not answered
	var refusals refusalCounter
	attempt := func() error {
		current, writeID, err := inspect()
		unconditional := c.ReplacesAny && errors.Is(err, ErrDenied)
		if err != nil && !errors.Is(err, ErrNotFound) && !unconditional {
			return err
		}
		if !unconditional && c.done(current, writeID) {
			result.Version = current.Version
			return nil
		}
		if err := c.approve(current, writeID); err != nil {
			return err
		}
		if fence := o.FenceOf(ctx); fence != nil && !IsHidden(c.Key) {
			if err := fence(ctx); err != nil {
				return err
			}
		}
		request := c
		request.TempDir = o.markedDir(c.Key)
		request.Replaces = current.Version
		request.Unconditional = unconditional
		result.Version, err = o.send(ctx, request)
		if c.Attempted != nil {
			c.Attempted(err)
		}
		if c.kind == completeChange && refusals.add(current.Version, err) >= minAttempts {
			err = errUploadRefused
		}
		uncertain := errors.Is(err, ErrUncertain)
		if uncertain {
			pendingUntil = time.Now().Add(max(c.timeout.next(), maxTimeout))
		}
		// An earlier request may have ended the upload, although its object is not visible yet.
		mayBeCompleted := errors.Is(err, ErrNoUpload) && time.Now().Before(pendingUntil)
		// A late request does no harm to a hidden object, whose key is never used again.
		if (uncertain || mayBeCompleted) && (c.RetryUncertain || IsHidden(c.Key)) {
			return repeatable{err}
		}
		return err
	}
	if err := repeat(ctx, attempt, o.monitor.inOutage); err != nil {
		return Object{}, err
	}
	return result, nil
}

// send sends a change once, and tells an unknown outcome from a failure.
func (o *Origin) send(ctx context.Context, c change) (version string, err error) {
	sent := false
	err = o.attemptWrite(ctx, c.Key, operation{timeout: c.timeout, call: func(ctx context.Context) (err error) {
		if err := Expired(ctx); err != nil {
			return err
		}
		sent = true
		version, err = c.send(ctx, c.Write)
		return err
	}})
	_, answered := errors.AsType[answer](err)
	switch {
	case err == nil, !sent, answered:
		return version, err
	case errors.Is(err, ErrChanged), errors.Is(err, ErrNotFound):
		return "", errRaced
	case errors.Is(err, ErrUnavailable):
		return "", fmt.Errorf("%w: %w", ErrUncertain, err)
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return "", fmt.Errorf("%w: %w: %w", ErrUncertain, ErrUnavailable, err)
	}
	return "", err
}

// Expired is like ctx.Err, but reads the clock. A process that resumes after a pause runs for a moment
// before its timers fire, and must not use that moment to send a write that is overdue.
func Expired(ctx context.Context) error {
	if deadline, ok := ctx.Deadline(); ok && !time.Now().Before(deadline) {
		return context.DeadlineExceeded
	}
	return ctx.Err()
}

// attemptWrite waits for its turn and runs op once. It does not tell the monitor, because an origin
// that rejects writes may still serve reads.
func (o *Origin) attemptWrite(ctx context.Context, key string, op operation) error {
	ticket, err := o.partitions.acquire(ctx, writeRequest, key)
	if err != nil {
		return err
	}
	if o.awaitPermit != nil {
		if err := o.awaitPermit(ctx); err != nil {
			o.partitions.release(ticket, context.Canceled, timing{})
			return err
		}
	}
	took, err := op.run(o.partitions.connections.attach(ctx), func() {})
	o.partitions.release(ticket, err, took)
	return err
}

// invisibleWrite makes a write request that has no visible effect, and can therefore be repeated freely.
func (o *Origin) invisibleWrite(ctx context.Context, key string, call func(context.Context) error) error {
	if err := o.checkMark(ctx, key); err != nil {
		return err
	}
	defer ProgressTimerOf(ctx).Restart()
	op := o.writeOperation(call)
	attempt := func() error { return o.attemptWrite(ctx, key, op) }
	return repeat(ctx, attempt, o.monitor.inOutage)
}

// CreateUpload starts an upload for w, whose condition is checked only by Complete. End it with
// Complete or Abort.
func (o *Origin) CreateUpload(ctx context.Context, w Write) (Upload, error) {
	if err := CheckWriteKey(w.Key); err != nil {
		return Upload{}, o.wrap("upload", w.Key, err)
	}
	return o.CreateAnyUpload(ctx, w)
}

// CreateAnyUpload is like CreateUpload, but also accepts a hidden key.
func (o *Origin) CreateAnyUpload(ctx context.Context, w Write) (Upload, error) {
	u := Upload{Key: w.Key}
	w.TempDir = o.markedDir(w.Key)
	err := o.invisibleWrite(ctx, u.Key, func(ctx context.Context) (err error) {
		u.ID, err = o.driver.CreateUpload(ctx, w)
		return err
	})
	return u, o.wrap("upload", w.Key, err)
}

// PutPart uploads the concatenation of some segments as a part, and returns p with its Tag. A part can
// be uploaded again with the same bytes. All parts but the last must have at least 5 MiB.
func (o *Origin) PutPart(ctx context.Context, u Upload, p Part, segments ...[]byte) (Part, error) {
	return o.PutPartContent(ctx, u, p, InMemory(segments...))
}

// PutPartContent is like PutPart for bytes that need not be in memory.
func (o *Origin) PutPartContent(ctx context.Context, u Upload, p Part, data Content) (Part, error) {
	send := func(ctx context.Context, payload *Payload) (string, error) {
		return o.driver.PutPart(ctx, u, p, payload)
	}
	err := o.invisibleWrite(ctx, u.Key, func(ctx context.Context) (err error) {
		p.Tag, err = data.lend(ctx, send)
		return err
	})
	if failure, ok := errors.AsType[loadFailure](err); ok {
		return p, failure.error
	}
	return p, o.wrap("upload", u.Key, err)
}

// PutPartFrom is like PutPart for a part that is not in memory yet. It reserves the memory that it may
// need, and returns the errors of the source unchanged.
//
// Stores need a part's checksum before its bytes. A part is streamed if the source has that checksum,
// because new memory for whole parts costs more CPU time than sending them. A large part is always
// streamed, so each attempt may load it twice.
func (o *Origin) PutPartFrom(ctx context.Context, u Upload, p Part, source PartSource) (Part, error) {
	memory := source.Size
	if !source.fitsInMemory() {
		memory = streamBytes
	}
	release, err := o.Reserve(ctx, u.Key, int(memory))
	if err != nil {
		return p, err
	}
	defer release()
	if source.CRC32 != nil || !source.fitsInMemory() {
		return o.PutPartContent(ctx, u, p, source.payload)
	}
	segments, free, err := source.Load(ctx, 0, source.Size)
	if err != nil {
		return p, err
	}
	defer free()
	return o.PutPart(ctx, u, p, segments...)
}

// Abort discards the parts of an upload. It succeeds if the upload has already ended.
func (o *Origin) Abort(ctx context.Context, u Upload) error {
	err := o.invisibleWrite(ctx, u.Key, func(ctx context.Context) error { return o.driver.Abort(ctx, u) })
	if errors.Is(err, ErrNoUpload) {
		return nil
	}
	return o.wrap("abort the upload of", u.Key, err)
}

func NewTempKey() string { return layout.TempPrefix + rand.Text() }
