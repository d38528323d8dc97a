package state

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	logDir  = "log/"
	blobDir = "blobs/"

	// A stored record consists of recordMagic, the SHA-256 hash of the encoded StateRecord, and
	// that encoding.
	recordMagic    = "kvd state 1\n"
	maxRecordBytes = 1 << 20
	// keptRecords is how many old lease records are kept in the bucket. Readers find the newest
	// record by listing, which is not atomic. If a record were deleted as soon as the next one
	// existed, a concurrent listing could miss both.
	keptRecords = 8
)

// ErrInvalid means that a saved cluster state is damaged, incomplete or not the cluster's, or that
// its store cannot hold one. Retrying does not help.
var ErrInvalid = errors.New("cannot be used")

// errSuperseded means that another node has written a record of the lease on uploading to the
// bucket since the caller last read one.
var errSuperseded = errors.New("another node has changed the state")

// store reads and writes the objects of one saved cluster state in a bucket or directory. It is
// safe for concurrent use.
type store struct {
	name    string
	objects *origin.Origin
	checked atomic.Bool // the store is known to create objects atomically
}

func openStore(stores []origin.Store, name string) (*store, error) {
	objects, err := origin.OpenWritable(stores, name, origin.NewMemory(segmentSize))
	if err != nil {
		return nil, fmt.Errorf("state %s %w: %w", name, ErrInvalid, err)
	}
	return &store{name: name, objects: objects}, nil
}

func (s *store) close() { s.objects.Close() }

func (s *store) invalid(format string, args ...any) error {
	return fmt.Errorf("state %s %w: %s", s.name, ErrInvalid, fmt.Sprintf(format, args...))
}

func (s *store) damaged(key, how string) error {
	return s.invalid("%s %s; put the object back, or start with an empty prefix to give the state up", key, how)
}

func recordKey(number uint64) string { return fmt.Sprintf("%s%020d", logDir, number) }

func parseRecordKey(key string) (number uint64, ok bool) {
	number, err := strconv.ParseUint(strings.TrimPrefix(key, logDir), 10, 64)
	return number, err == nil && key == recordKey(number)
}

// list returns the objects with a prefix.
func (s *store) list(ctx context.Context, prefix string) ([]origin.Object, error) {
	var objects []origin.Object
	for obj, err := range s.objects.Scan(ctx, prefix, false) {
		if err != nil {
			return nil, err
		}
		objects = append(objects, obj)
	}
	return objects, nil
}

// lastNumber returns the number of the newest record of the cluster's lease on uploading, or zero
// if the bucket has no such record.
func (s *store) lastNumber(ctx context.Context) (last uint64, err error) {
	objects, err := s.list(ctx, logDir)
	for _, obj := range objects {
		if number, ok := parseRecordKey(obj.Key); ok {
			last = max(last, number)
		}
	}
	return last, err
}

// newest returns the newest record of the cluster's lease on uploading, or nil if the bucket has
// none.
func (s *store) newest(ctx context.Context) (*kvdv1.StateRecord, error) {
	number, err := s.lastNumber(ctx)
	if number == 0 || err != nil {
		return nil, err
	}
	key := recordKey(number)
	data, err := s.read(ctx, key, maxRecordBytes)
	if err != nil {
		return nil, err
	}
	rest, ok := bytes.CutPrefix(data, []byte(recordMagic))
	if !ok || len(rest) < sha256.Size {
		return nil, s.damaged(key, "is not a record in a format that this version of kvd knows")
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

// append adds r to the numbered records in the bucket that say which cluster holds the lease on
// uploading. It returns errSuperseded if a record with the same or a higher number exists. After
// any error, r may nevertheless have been written.
func (s *store) append(ctx context.Context, r *kvdv1.StateRecord) error {
	if err := s.checkAtomic(ctx); err != nil {
		return err
	}
	encoded, err := proto.Marshal(r)
	if err != nil {
		return err
	}
	sum := sha256.Sum256(encoded)
	data := bytes.Join([][]byte{[]byte(recordMagic), sum[:], encoded}, nil)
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
	last, err := s.lastNumber(ctx)
	if err == nil && last != r.GetNumber() {
		return errSuperseded
	}
	return err
}

// checkAtomic returns an error unless the bucket or directory refuses to create an object that
// already exists. Without that refusal, two clusters could both acquire the lease on uploading.
// After one success, the check is skipped.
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
		case strings.HasPrefix(obj.Key, blobDir):
			return nil, s.damaged(logDir, "has lost its records")
		default:
			return nil, s.invalid("the prefix has other objects, such as %q; choose an empty one", obj.Key)
		}
	}
	return nil, nil
}

// snapshot returns the saved snapshot of the cluster's metadata that r names, which is empty if it
// names none.
func (s *store) snapshot(ctx context.Context, r *kvdv1.StateRecord) (*kvdv1.StateSnapshot, error) {
	blob := r.GetSnapshot()
	var encoded []byte
	for i := range blob.GetChecksums() {
		segment, err := s.readSegment(ctx, blob, i)
		if err != nil {
			return nil, err
		}
		encoded = append(encoded, segment...)
	}
	snapshot := &kvdv1.StateSnapshot{}
	if err := proto.Unmarshal(encoded, snapshot); err != nil {
		return nil, s.damaged(segmentKey(blob, 0), "is not a snapshot")
	}
	return snapshot, nil
}

// supersededIfCollected interprets err, the result of reading the saved files (blobs) that r names.
// If a blob seems damaged but a newer snapshot exists, the blob may just have been deleted as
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

// verify checks that the saved snapshot that r names is intact, and that no object of its listing
// indexes is missing from the bucket.
func (s *store) verify(ctx context.Context, r *kvdv1.StateRecord) (*kvdv1.StateSnapshot, error) {
	snapshot, err := s.snapshot(ctx, r)
	if err != nil {
		return nil, s.supersededIfCollected(ctx, r, err)
	}
	objects, err := s.list(ctx, blobDir)
	if err != nil {
		return nil, err
	}
	present := newObjectSizes(objects)
	for _, blob := range snapshot.GetIndexes() {
		if key := present.missing(blob); key != "" {
			return nil, s.supersededIfCollected(ctx, r, s.damaged(key, "is missing or incomplete"))
		}
	}
	return snapshot, nil
}
