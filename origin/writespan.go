package origin

import (
	"fmt"
	"hash/crc32"
	"strings"
)

// A WriteSpan records when a write began and ended, as indexes in a log of writes. Two writes of one log were
// concurrent if each began before the other's index. The span is stored in the write's ID.
//
// A cluster uses the log of its upload queue, and appends the span to the ID. Builds that do not know of spans
// ignore it when they parse the ID, but do not recognize the object as the result of a write that they have
// queued. A direct.Direct numbers its own writes (see directLog).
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
	return id.String() + spanSeparator + fmt.Sprintf(spanFormat, log, began, urlChecksum(url))
}

func urlChecksum(url string) uint32 { return crc32.ChecksumIEEE([]byte(url)) }

// ParseWriteSpan returns the span in the write ID of the object at url, if it has one. A program that copies an
// object with its metadata also copies the span, which says nothing about the copy. The span therefore counts
// only at its original URL.
func ParseWriteSpan(writeID, url string) (WriteSpan, bool) {
	if strings.HasPrefix(writeID, directPrefix) {
		return parseDirectSpan(writeID, url)
	}
	base, stored, _ := strings.Cut(writeID, spanSeparator)
	id, ok := ParseClusterWriteID(base)
	span := WriteSpan{Committed: id.Version}
	var checksum uint32
	_, err := fmt.Sscanf(stored, spanFormat, &span.Log, &span.Began, &checksum)
	if !ok || err != nil || checksum != urlChecksum(url) {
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

// directSpanFormat has Log, Began, Committed and the checksum of the object's URL. It must have no hyphen, because
// the first one ends the writer's part of an ID.
const (
	directSpanSeparator = "."
	directSpanFormat    = "%x.%x.%x.%x"
)

// NewDirectSpanID is like [NewDirectWriteID] for a write to url that has a span.
func NewDirectSpanID(span WriteSpan, url string) string {
	encoded := fmt.Sprintf(directSpanFormat, span.Log, span.Began, span.Committed, urlChecksum(url))
	return newDirectWriteID(directSpanSeparator + encoded)
}

// parseDirectSpan is like [ParseWriteSpan] for the ID of a direct write.
func parseDirectSpan(writeID, url string) (WriteSpan, bool) {
	_, encoded, _ := strings.Cut(writeID, directSpanSeparator)
	var span WriteSpan
	var checksum uint32
	_, err := fmt.Sscanf(encoded, directSpanFormat, &span.Log, &span.Began, &span.Committed, &checksum)
	if err != nil || checksum != urlChecksum(url) {
		return WriteSpan{}, false
	}
	return span, true
}
