package chunk

import "github.com/kvd-io/kvd/storage/layout"

// A Range is a request for len(Dst) bytes of a value, starting at Offset. They must all be within
// the value.
type Range struct {
	Key      []byte // of the value
	Manifest *layout.Manifest
	Offset   int64
	Dst      []byte
	// Checksum, unless it is zero, is the XXH3 hash of the requested bytes. It lets a one-sided READ
	// fetch only those, instead of the whole blocks that the chunk's own checksums cover.
	Checksum uint64

	// Only a Stream sets these.
	access  access
	purpose purpose
	// onMiss, unless it is nil, is called whenever a node reports that it is still loading some of the bytes. The calls
	// may be concurrent, and end before the read does.
	onMiss func()
}

func (rg *Range) end() int64 { return rg.Offset + int64(len(rg.Dst)) }

// A purpose says why a range is read.
type purpose uint8

const (
	// forCaller means that a caller is waiting for the bytes.
	forCaller purpose = iota
	// forPrefetch lets other requests to the origin go first, and lets the copy be deferred.
	forPrefetch
	// forDeferredCopy completes a prefetch, which the statistics have already counted.
	forDeferredCopy
)

// A Result is the outcome of reading a Range.
type Result struct {
	// Err matches conn.ErrChanged if a chunk no longer exists. After an error, the contents of
	// Range.Dst are undefined.
	Err error

	source   source // the slowest among the range's chunks
	deferred bool   // a prefetch has left bytes in shared memory, so Range.Dst is incomplete
}

// merge returns the result of a read that consists of two others.
func (r Result) merge(other Result) Result {
	if r.Err == nil {
		r.Err = other.Err
	}
	r.source = max(r.source, other.source)
	r.deferred = r.deferred || other.deferred
	return r
}

// A source says where a read has found its bytes. A greater one is slower, and zero is unknown.
type source uint8

const (
	fromSharedMemory source = iota + 1 // without waiting for a node
	fromNodeMemory                     // with one-sided READs
	fromNode                           // from a drive or a peer, or over gRPC
	fromOrigin
)

// resident reports whether one-sided READs have found the bytes in a node's memory.
func (s source) resident() bool { return s == fromSharedMemory || s == fromNodeMemory }
