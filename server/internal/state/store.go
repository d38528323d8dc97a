package state

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/origin"
)

const (
	logDir  = "log/"
	fileDir = "blobs/"
	hintDir = "hints/"

	// A stored record consists of recordHeader with the version of its format, the SHA-256 hash of the
	// encoded StateRecord, and that encoding.
	recordHeader   = "kvd state %d\n"
	maxRecordBytes = 1 << 20
	// keptRecords is how many old lease records are kept in the bucket. Readers find the newest
	// record by listing, which is not atomic. If a record were deleted as soon as the next one
	// existed, a concurrent listing could miss both.
	keptRecords = 8
	// recentFor is how long a store looks for the newest record from the one that it found last.
	// After that, the hints lead there past fewer delete markers.
	recentFor = 10 * time.Minute
	// hintInterval is the number of records between two hints of the lowest level.
	hintInterval = 200
)

// hintIntervals has the number of records between two hints, for each level from the highest. At
// the default rate of renewals, a hint of the highest level is written once a year.
var hintIntervals = [...]uint64{hintInterval * hintInterval * hintInterval, hintInterval * hintInterval, hintInterval}

// ErrInvalid means that a saved cluster state is damaged, incomplete or not the cluster's, or that
// its store cannot hold one. Retrying does not help.
var ErrInvalid = errors.New("cannot be used")

// errSuperseded means that another node has appended a record since the caller last read one.
var errSuperseded = errors.New("another node has changed the state")

// store reads and writes the objects of one saved cluster state in a bucket or directory. It is
// safe for concurrent use.
type store struct {
	name    string
	objects *origin.Origin
	checked atomic.Bool // the store is known to create objects atomically
	recent  atomic.Pointer[sighting]
}

// A sighting says that a record was the newest at some time.
type sighting struct {
	number uint64
	end    deadline // until when it counts as recent
}

func openStore(stores []origin.Store, name string) (*store, error) {
	objects, err := origin.OpenWritable(stores, name, origin.NewMemory(segmentSize))
	if err != nil {
		return nil, fmt.Errorf("state %s %w: %w", name, ErrInvalid, err)
	}
	objects.KeepPrivate()
	return &store{name: name, objects: objects}, nil
}

func (s *store) close() { _ = s.objects.Close() }

func (s *store) invalid(format string, args ...any) error {
	return fmt.Errorf("state %s %w: %s", s.name, ErrInvalid, fmt.Sprintf(format, args...))
}

func (s *store) damaged(key, how string) error {
	return s.invalid("%s %s; put the object back, or give the state up by deleting all of its objects", key, how)
}

// numberPath returns the part of a key that stands for a record's number, such as 000/000/012/345.
// Such keys sort like their numbers. The slashes keep each directory small, because stores such as
// MinIO read a whole directory, with its delete markers, wherever in it a listing starts.
func numberPath(n uint64) string {
	return fmt.Sprintf("%03d/%03d/%03d/%03d", n/1e9, n/1e6%1e3, n/1e3%1e3, n%1e3)
}

func parseNumberPath(path string) (number uint64, ok bool) {
	number, err := strconv.ParseUint(strings.ReplaceAll(path, "/", ""), 10, 64)
	return number, err == nil && path == numberPath(number)
}

func recordKey(number uint64) string { return logDir + numberPath(number) }

func parseRecordKey(key string) (number uint64, ok bool) {
	path, inLog := strings.CutPrefix(key, logDir)
	number, ok = parseNumberPath(path)
	return number, inLog && ok
}

// oldestKept returns the number of the oldest record that is not garbage, given that of the newest.
func oldestKept(newest uint64) uint64 { return newest - min(newest, keptRecords) }

// listFrom returns the objects in dir whose keys begin with the given number or a higher one. It
// also returns the files of the number just before.
func (s *store) listFrom(ctx context.Context, dir string, from uint64) ([]origin.Object, error) {
	after := ""
	if from > 0 {
		after = dir + numberPath(from-1)
	}
	return s.list(ctx, dir, after)
}

// list returns the objects whose keys have a prefix and are greater than after.
func (s *store) list(ctx context.Context, prefix, after string) ([]origin.Object, error) {
	var objects []origin.Object
	for obj, err := range s.objects.ScanAfter(ctx, prefix, after) {
		if err != nil {
			return nil, err
		}
		objects = append(objects, obj)
	}
	return objects, nil
}

// highestNumber returns the highest number that is a key in dir, or zero if it is lower than from.
func (s *store) highestNumber(ctx context.Context, dir string, from uint64) (highest uint64, err error) {
	objects, err := s.listFrom(ctx, dir, from)
	for _, obj := range objects {
		if number, ok := parseNumberPath(strings.TrimPrefix(obj.Key, dir)); ok {
			highest = max(highest, number)
		}
	}
	return highest, err
}

func hintLevelDir(interval uint64) string { return fmt.Sprintf("%s%d/", hintDir, interval) }

// guessNumber returns the number of a record that was recently the newest, or zero.
func (s *store) guessNumber(ctx context.Context) (guess uint64, err error) {
	if recent := s.recent.Load(); recent != nil && recent.end.remaining() > 0 {
		return recent.number, nil
	}
	for _, interval := range hintIntervals {
		hint, err := s.highestNumber(ctx, hintLevelDir(interval), guess)
		if err != nil {
			return 0, err
		}
		guess = max(guess, hint)
	}
	return guess, nil
}

// lastNumber returns the number of the newest record, or zero if there is none. A wrong guess of
// that number makes it slower, but never changes the result.
func (s *store) lastNumber(ctx context.Context, guess uint64) (uint64, error) {
	// Listing the kept records too skips no delete marker, and shows whether the store lists in
	// order. See origin.Origin.ScanAfter.
	from := oldestKept(guess)
	last, err := s.highestNumber(ctx, logDir, from)
	if last == 0 && from > 0 && err == nil {
		last, err = s.highestNumber(ctx, logDir, 0)
	}
	if err != nil {
		return 0, err
	}
	s.recent.Store(&sighting{number: last, end: deadline{time.Now().Add(recentFor)}})
	return last, nil
}

// newest returns the newest record, or nil if there is none.
func (s *store) newest(ctx context.Context) (*kvdv1.StateRecord, error) {
	guess, err := s.guessNumber(ctx)
	if err != nil {
		return nil, err
	}
	number, err := s.lastNumber(ctx, guess)
	if number == 0 || err != nil {
		return nil, err
	}
	key := recordKey(number)
	data, err := s.read(ctx, key, maxRecordBytes)
	if err != nil {
		return nil, err
	}
	var version uint32
	_, _ = fmt.Sscanf(string(data), recordHeader, &version) // the next line detects a failure
	rest, ok := bytes.CutPrefix(data, fmt.Appendf(nil, recordHeader, version))
	if !ok || len(rest) < sha256.Size {
		return nil, s.damaged(key, "is not a record")
	}
	if err := compat.State.Check("it", version); err != nil {
		return nil, fmt.Errorf("state %s %w: %w", s.name, ErrInvalid, err)
	}
	encoded := rest[sha256.Size:]
	r := &kvdv1.StateRecord{}
	intact := sha256.Sum256(encoded) == [sha256.Size]byte(rest)
	if !intact || proto.Unmarshal(encoded, r) != nil || r.GetNumber() != number {
		return nil, s.damaged(key, "is damaged")
	}
	return r, nil
}

// read returns up to limit bytes of an object.
func (s *store) read(ctx context.Context, key string, limit int) ([]byte, error) {
	_, data, err := s.objects.ReadFirst(ctx, key, limit, func(size int) []byte { return make([]byte, size) })
	return data, err
}

// append adds r to the log. It returns errSuperseded if a record with the same or a higher number
// exists. After any error, r may nevertheless have been written.
func (s *store) append(ctx context.Context, r *kvdv1.StateRecord) error {
	if err := s.checkAtomic(ctx); err != nil {
		return err
	}
	encoded, err := proto.Marshal(r)
	if err != nil {
		return err
	}
	sum := sha256.Sum256(encoded)
	data := slices.Concat(fmt.Appendf(nil, recordHeader, compat.State.Max), sum[:], encoded)
	err = s.objects.Create(ctx, recordKey(r.GetNumber()), data)
	if errors.Is(err, origin.ErrConflict) {
		return errSuperseded
	}
	if err != nil {
		return err
	}
	// Creating the object does not prove that r is the newest record. While this process was
	// paused, another may have written a record with the same number, added later ones, and deleted
	// the first as garbage. Check that no record has a higher number.
	last, err := s.lastNumber(ctx, r.GetNumber())
	if err == nil && last != r.GetNumber() {
		return errSuperseded
	}
	return err
}

// checkAtomic returns an error unless the bucket or directory refuses to create an object that
// already exists. Without that refusal, two clusters could both acquire the lease. After one
// success, the check is skipped.
func (s *store) checkAtomic(ctx context.Context) error {
	if s.checked.Load() {
		return nil
	}
	err := s.objects.CheckCreate(ctx)
	if errors.Is(err, origin.ErrNotAtomic) {
		return s.invalid("%v, so two clusters could upload at once; keep the state in another store", err)
	}
	s.checked.Store(err == nil)
	return err
}

// newestOrPrepare is like newest, for a saved state that may not exist yet. It returns a nil record
// only if the prefix is empty, so that a new state never mixes with other objects.
func (s *store) newestOrPrepare(ctx context.Context) (*kvdv1.StateRecord, error) {
	r, err := s.newest(ctx)
	// The state's directory may not exist yet, in which case CheckWritable creates it.
	if errors.Is(err, origin.ErrMisconfigured) {
		if err := s.objects.CheckWritable(ctx); err != nil {
			return nil, err
		}
		r, err = s.newest(ctx)
	}
	if r != nil || err != nil {
		return r, err
	}
	for obj, err := range s.objects.Scan(ctx, "", false) {
		_, isRecord := parseRecordKey(obj.Key)
		switch {
		case err != nil:
			return nil, err
		case origin.IsMarker(obj.Key):
		case isRecord:
			return nil, errSuperseded
		case strings.HasPrefix(obj.Key, fileDir), strings.HasPrefix(obj.Key, hintDir):
			return nil, s.damaged(logDir, "has lost its records")
		default:
			return nil, s.invalid("the prefix has other objects, such as %q; choose an empty one", obj.Key)
		}
	}
	return nil, nil
}

// snapshot returns the saved snapshot that r names, which is empty if it names none.
func (s *store) snapshot(ctx context.Context, r *kvdv1.StateRecord) (*kvdv1.StateSnapshot, error) {
	file := r.GetSnapshot()
	var encoded []byte
	for i := range file.GetChecksums() {
		segment, err := s.readSegment(ctx, file, i)
		if err != nil {
			return nil, err
		}
		encoded = append(encoded, segment...)
	}
	snapshot := &kvdv1.StateSnapshot{}
	if err := proto.Unmarshal(encoded, snapshot); err != nil {
		return nil, s.damaged(segmentKey(file, 0), "is not a snapshot")
	}
	return snapshot, nil
}

// supersededIfCollected interprets err, the result of reading the files that r names.
// If a file seems damaged but a newer snapshot exists, the file may just have been deleted as
// garbage, so it returns errSuperseded. Otherwise it returns err.
func (s *store) supersededIfCollected(ctx context.Context, r *kvdv1.StateRecord, err error) error {
	if !errors.Is(err, ErrInvalid) {
		return err
	}
	newest, readErr := s.newest(ctx)
	switch {
	case readErr != nil:
		return readErr
	case newest.GetSnapshotNumber() > r.GetSnapshotNumber():
		return errSuperseded
	}
	return err
}

// verify checks that the saved snapshot that r names is intact, and that no object of its indexes
// is missing from the bucket.
func (s *store) verify(ctx context.Context, r *kvdv1.StateRecord) (*kvdv1.StateSnapshot, error) {
	snapshot, err := s.snapshot(ctx, r)
	if err != nil {
		return nil, s.supersededIfCollected(ctx, r, err)
	}
	missing, err := s.findMissing(ctx, slices.Collect(maps.Values(snapshot.GetIndexes())))
	if err != nil {
		return nil, err
	}
	if len(missing) > 0 {
		key := slices.Min(slices.Collect(maps.Values(missing)))
		return nil, s.supersededIfCollected(ctx, r, s.damaged(key, "is missing or incomplete"))
	}
	return snapshot, nil
}
