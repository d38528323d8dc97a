//go:build linux

package agent

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

type op uint8

const (
	opHello op = iota
	opMap
	opGet
	opGetListed
	opPut
	opDelete
	opList
	opStat
	opOpen
	opRead
	opClose
	opCreate
	opWrite
	opCommit
	opStats
	opMeter
	opCopy
	opAppend
	opGetAt
	opListing
	opResolve
	opRevisions
	opTag
	opDeleteTag
	opDiff
	opWarm
	opFlush
	opOwners
	opOwnerOf
	opGetRanges
	opPrefetch
	opRunOwners
	opWriteOrder
	opWait
	opAdd
	opLock
	opUnlock
	opSaveRevision
	opReopen
	opFill
	opFillRanges
	opTree
	opAttach
	opLookup
	opStore
	opDrain
)

const (
	requestHeaderSize  = 20
	responseHeaderSize = 8
	numSlots           = 4
	// partSize is the size of the body at which a response of unlimited length is continued in
	// another part.
	partSize = 256 << 10
	// The Python package splits calls into requests that stay well below these limits.
	maxFields       = 1 << 16
	maxRequestBytes = 256 << 20
)

var errMalformed = fmt.Errorf("%w: malformed agent request", kvd.ErrInvalid)

// request is a decoded request. Its fields are valid until the next call to read.
type request struct {
	op          op
	consistency kvd.Consistency
	slot        int
	timeout     time.Duration
	revision    []byte // an encoded reference; empty for a live read
	args        []byte // the operation's arguments, encoded as JSON
	fields      [][]byte

	header        [requestHeaderSize]byte
	lengths, data []byte
}

func (q *request) read(r io.Reader) (err error) {
	if _, err := io.ReadFull(r, q.header[:]); err != nil {
		return err
	}
	q.op = op(q.header[0])
	q.consistency = kvd.Consistency(q.header[1])
	q.slot = int(binary.NativeEndian.Uint16(q.header[2:]))
	n := binary.NativeEndian.Uint32(q.header[4:])
	q.timeout = time.Duration(binary.NativeEndian.Uint64(q.header[8:]))
	revisionSize := binary.NativeEndian.Uint32(q.header[16:])
	if n == 0 || n > maxFields || q.slot >= numSlots || q.timeout < 0 {
		return errMalformed
	}
	if q.lengths, err = readInto(q.lengths, r, 4*int(n)); err != nil {
		return err
	}
	total := uint64(revisionSize)
	for length := range slices.Chunk(q.lengths, 4) {
		total += uint64(binary.NativeEndian.Uint32(length))
	}
	if total > maxRequestBytes {
		return errMalformed
	}
	if q.data, err = readInto(q.data, r, int(total)); err != nil {
		return err
	}
	q.revision = q.data[:revisionSize]
	start := revisionSize + binary.NativeEndian.Uint32(q.lengths)
	q.args, q.fields = q.data[revisionSize:start], q.fields[:0]
	for length := range slices.Chunk(q.lengths[4:], 4) {
		end := start + binary.NativeEndian.Uint32(length)
		q.fields = append(q.fields, q.data[start:end:end])
		start = end
	}
	return nil
}

// readInto reads n bytes, reusing buf if it is large enough.
func readInto(buf []byte, r io.Reader, n int) ([]byte, error) {
	buf = slices.Grow(buf[:0], n)[:n]
	_, err := io.ReadFull(r, buf)
	return buf, err
}

// field returns the request's i'th field, not counting the JSON arguments, or nil if there is none.
func (q *request) field(i int) []byte {
	if i < len(q.fields) {
		return q.fields[i]
	}
	return nil
}

func (q *request) decodeArgs(into any) error {
	if err := json.Unmarshal(q.args, into); err != nil {
		return fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	return nil
}

// response is a response under construction. Its exported fields form the JSON trailer that follows
// the body.
type response struct {
	buf []byte // header and body

	Result   any         `json:"result,omitempty"`
	Error    *failure    `json:"error,omitempty"`    // the whole request failed
	Failures []*failure  `json:"failures,omitempty"` // individual keys failed
	Logs     []logRecord `json:"logs,omitempty"`
	More     bool        `json:"more,omitempty"`    // another part of the response follows
	Interim  bool        `json:"interim,omitempty"` // it is no part of the response
	Outage   string      `json:"outage,omitempty"`  // why the request waits for the origin

	// Unflushed follows a change that awaits upload. See core.Client.Unflushed.
	Unflushed uint64 `json:"unflushed,omitempty"`
}

func (r *response) reset() {
	*r = response{buf: append(r.buf[:0], make([]byte, responseHeaderSize)...)}
}

// append adds 64-bit integers to the body.
func (r *response) append(values ...uint64) {
	for _, v := range values {
		r.buf = binary.NativeEndian.AppendUint64(r.buf, v)
	}
}

// recordKey records the error, if any, for the key at index.
func (r *response) recordKey(index int, err error) {
	if f := newFailure(err); f != nil {
		f.Index = index
		r.Failures = append(r.Failures, f)
	}
}

func (r *response) encode() ([]byte, error) {
	binary.NativeEndian.PutUint32(r.buf, uint32(len(r.buf)-responseHeaderSize))
	hasOutcome := r.Result != nil || r.Error != nil || r.Failures != nil || r.Unflushed != 0
	if !hasOutcome && r.Logs == nil && !r.More && !r.Interim {
		return r.buf, nil
	}
	trailer, err := json.Marshal(r)
	binary.NativeEndian.PutUint32(r.buf[4:], uint32(len(trailer)))
	return append(r.buf, trailer...), err
}

// failure describes the exception that Python raises.
type failure struct {
	Class   string `json:"class"`
	Message string `json:"message"`
	Index   int    `json:"index"`
	Version uint64 `json:"version"` // current version of the key, after a conflict
	Size    int    `json:"size"`    // size of a value that was too large for the read buffer
}

// exceptions maps SDK errors to the classes in python/src/kvd/_errors.py. The first match applies.
var exceptions = []struct {
	err   error
	class string
}{
	{kvd.ErrOutcomeUnknown, "OutcomeUnknownError"},
	{kvd.ErrSourceRemains, "OutcomeUnknownError"},
	{kvd.ErrDirtyLimit, "ExhaustedError"}, // whatever keeps the origin from making room
	{kvd.ErrFenced, "FencedError"},
	{kvd.ErrPossibleLoss, "PossibleLossError"},
	{kvd.ErrValueLost, "ValueLostError"},
	{kvd.ErrOriginConflict, "OriginConflictError"},
	{kvd.ErrOriginArchived, "OriginArchivedError"},
	{kvd.ErrOriginFull, "OriginFullError"},
	{kvd.ErrOriginDenied, "OriginDeniedError"},
	{kvd.ErrOriginUnavailable, "OriginUnavailableError"},
	{kvd.ErrOrigin, "OriginError"},
	{kvd.ErrTooSmall, "TooSmallError"},
	{kvd.ErrUnknownRevision, "UnknownRevisionError"},
	{kvd.ErrNotListed, "NotListedError"},
	{kvd.ErrNotFound, "NotFoundError"},
	{kvd.ErrConflict, "ConflictError"},
	{kvd.ErrLocked, "LockedError"},
	{kvd.ErrLockLost, "LockLostError"},
	{kvd.ErrChanged, "ChangedError"},
	{kvd.ErrUnknownNamespace, "UnknownNamespaceError"},
	{kvd.ErrWrongCluster, "WrongClusterError"},
	{kvd.ErrReplaced, "WrongClusterError"},
	{kvd.ErrDenied, "DeniedError"},
	{kvd.ErrInvalid, "InvalidError"},
	{kvd.ErrIncompatible, "IncompatibleError"},
	{kvd.ErrCorrupt, "CorruptError"},
	{kvd.ErrExhausted, "ExhaustedError"},
	{kvd.ErrQuotaExceeded, "ExhaustedError"},
	{kvd.ErrReadOnly, "ExhaustedError"},
	{context.DeadlineExceeded, "TimedOutError"},
	{kvd.ErrUnavailable, "UnavailableError"},
}

// exceptionFor returns the name of the Python class for err.
func exceptionFor(err error) string {
	for _, e := range exceptions {
		if errors.Is(err, e.err) {
			return e.class
		}
	}
	return "Error"
}

// remedyFor returns what a Python program can do about err, or "" if its message says all there is.
func remedyFor(err error) string {
	const setEndpoints = "pass endpoints=, or set KVD_ENDPOINTS, such as with the export line that kvd dev prints"
	switch {
	case errors.Is(err, errOnlyComputed):
		return setEndpoints
	case errors.Is(err, kvd.ErrNoCluster):
		return setEndpoints + "; a client of a bucket's URL needs none, nor does get_or_compute with " +
			"allow_unavailable=True, unless it has a cluster's settings, such as KVD_TOKEN or KVD_CA"
	case errors.Is(err, kvd.ErrUnauthenticated):
		return "check token= or token_file= (KVD_TOKEN or KVD_TOKEN_FILE), and the client's certificate if it needs one"
	case errors.Is(err, kvd.ErrNotListed):
		return "use a revision of the whole dataset, or name none"
	case errors.Is(err, kvd.ErrUnknownRevision) && !errors.Is(err, kvd.ErrNoRevision):
		return "Client.revisions shows those that exist, and a file from save_revision is named by a path with a slash"
	}
	return ""
}

// newFailure converts err to the description of a Python exception. It returns nil if err is nil.
func newFailure(err error) *failure {
	if err == nil {
		return nil
	}
	f := &failure{Class: exceptionFor(err), Message: err.Error()}
	if remedy := remedyFor(err); remedy != "" {
		f.Message += "; " + remedy
	}
	if e, ok := errors.AsType[*kvd.ConflictError](err); ok {
		f.Version = e.Current
	}
	if e, ok := errors.AsType[*kvd.TooSmallError](err); ok {
		f.Size = e.Size
	}
	return f
}
