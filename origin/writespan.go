package origin

import (
	"fmt"
	"hash/crc32"
	"strings"
)

// A WriteSpan records when a cluster's write began and ended, as indexes in the log of its upload queue.
// It is stored at the end of the write's ID. Builds that do not know of spans ignore it when they parse
// the ID, but do not recognize the object as the result of a write that they have queued.
type WriteSpan struct {
	// Log identifies the log. Only the spans of one log can be compared.
	Log uint64
	// Began is at least the index of every write that was acknowledged before this write began.
	Began uint64
	// Committed is the index of the write.
	Committed uint64
}

const (
	spanSeparator = "+"
	spanFormat    = "%x-%d-%x" // Log, Began, and the checksum of the object's URL
)

// WithSpan returns the stored form of an ID with a span, for the object at url. The span ends at id.Version.
func (id ClusterWriteID) WithSpan(log, began uint64, url string) string {
	return id.String() + spanSeparator + fmt.Sprintf(spanFormat, log, began, crc32.ChecksumIEEE([]byte(url)))
}

// ParseWriteSpan returns the span in the write ID of the object at url, if it has one. A program that copies an
// object with its metadata also copies the span, which says nothing about the copy. The span therefore counts
// only at its original URL.
func ParseWriteSpan(writeID, url string) (WriteSpan, bool) {
	base, stored, _ := strings.Cut(writeID, spanSeparator)
	id, ok := ParseClusterWriteID(base)
	span := WriteSpan{Committed: id.Version}
	var checksum uint32
	_, err := fmt.Sscanf(stored, spanFormat, &span.Log, &span.Began, &checksum)
	if !ok || err != nil || checksum != crc32.ChecksumIEEE([]byte(url)) {
		return WriteSpan{}, false
	}
	return span, true
}

// SameWrite reports whether two IDs name the same write. Their spans may differ, because each leader
// records its own.
func SameWrite(a, b string) bool {
	a, _, _ = strings.Cut(a, spanSeparator)
	b, _, _ = strings.Cut(b, spanSeparator)
	return a != "" && a == b
}
