package tcp

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/rdma"
)

// protocolVersion is the version of the wire format, including the handshake.
const protocolVersion = 5

const (
	requestHeaderSize  = 20
	responseHeaderSize = 20
	descriptorSize     = 16 // encoded size of one READ in a request
	queryPrefixSize    = 8  // precedes a query; holds the response size limit and padding

	// maxFrameReads limits the READs in one frame. A longer batch is split across frames.
	maxFrameReads = 1024
	// maxQueryBytes limits the size of a server-side lookup request. It comfortably fits the
	// largest key.
	maxQueryBytes = 8 << 10
	// maxBodyBytes is the maximum size of a request, excluding its header.
	maxBodyBytes = maxFrameReads * descriptorSize
	// maxRequestBytes is the longest request frame.
	maxRequestBytes = requestHeaderSize + maxBodyBytes
)

// Frame kinds. Request and response values are disjoint so that an echoed stream is rejected.
const (
	kindRead        = 0x01 // a chain of READs
	kindQuery       = 0x02 // a server-side lookup
	kindData        = 0x81 // bytes of one READ
	kindQueryResult = 0x82 // the response to a server-side lookup
	kindError       = 0x83 // ends a request: the rest of it was not executed
	kindBye         = 0x84 // the target ends the connection
)

// flagUnordered marks the request frames of a batch that has no fence. The target may sample their
// memory at any time before the client has received it.
const flagUnordered = 0x01

// codeLast marks the final data frame of a READ.
const codeLast = 0x01

// Reason codes carried by kindError and kindBye frames.
const (
	codeAccess    = 0x01
	codeExhausted = 0x02
	codeRevoked   = 0x03
	codeProtocol  = 0x04
)

// errProtocol means that the peer sent an invalid frame and the stream is unusable.
var errProtocol = errors.New("tcp: protocol violation")

// checksum detects accidental corruption of headers and payloads.
func checksum(b []byte) uint32 { return uint32(xxh3.Hash(b)) }

// request is a decoded request frame. Its body points into the buffer that it was parsed from.
type request struct {
	kind  uint8
	flags uint8
	count int // number of READs; 1 for a query
	seq   uint32
	body  []byte
}

// readAt decodes the i-th READ of the frame.
func (r *request) readAt(i int) (region rdma.RegionID, offset, length uint64) {
	d := r.body[i*descriptorSize:][:descriptorSize]
	return rdma.RegionID(binary.LittleEndian.Uint32(d[8:])),
		binary.LittleEndian.Uint64(d),
		uint64(binary.LittleEndian.Uint32(d[12:]))
}

// query returns the frame's query and its maximum response size.
func (r *request) query() (query []byte, limit uint64) {
	return r.body[queryPrefixSize:], uint64(binary.LittleEndian.Uint32(r.body))
}

// appendReads appends a request frame for the given READs to dst. The caller must pass at most
// maxFrameReads READs of at most math.MaxUint32 bytes each.
func appendReads(dst []byte, seq uint32, flags uint8, reads []rdma.Read) []byte {
	start := len(dst)
	dst = append(dst, make([]byte, requestHeaderSize)...)
	for i := range reads {
		r := &reads[i]
		dst = binary.LittleEndian.AppendUint64(dst, r.Offset)
		dst = binary.LittleEndian.AppendUint32(dst, uint32(r.Region))
		dst = binary.LittleEndian.AppendUint32(dst, uint32(len(r.Dst)))
	}
	finishRequest(dst[start:], kindRead, flags, len(reads), seq)
	return dst
}

// appendQuery appends a query frame. limit is the maximum response size in bytes.
func appendQuery(dst []byte, seq uint32, limit uint32, query []byte) []byte {
	start := len(dst)
	dst = append(dst, make([]byte, requestHeaderSize)...)
	dst = binary.LittleEndian.AppendUint32(dst, limit)
	dst = binary.LittleEndian.AppendUint32(dst, 0)
	dst = append(dst, query...)
	finishRequest(dst[start:], kindQuery, 0, 1, seq)
	return dst
}

// finishRequest writes the header of a frame whose body is in place.
func finishRequest(frame []byte, kind, flags uint8, count int, seq uint32) {
	body := frame[requestHeaderSize:]
	frame[0] = kind
	frame[1] = flags
	binary.LittleEndian.PutUint16(frame[2:], uint16(count))
	binary.LittleEndian.PutUint32(frame[4:], uint32(len(body)))
	binary.LittleEndian.PutUint32(frame[8:], seq)
	binary.LittleEndian.PutUint32(frame[12:], checksum(body))
	binary.LittleEndian.PutUint32(frame[16:], checksum(frame[:16]))
}

// parseRequest decodes the frame at the start of b and returns its length, or 0 if it is
// incomplete.
func parseRequest(b []byte) (r request, size int, err error) {
	if len(b) < requestHeaderSize {
		return request{}, 0, nil
	}
	if got, want := binary.LittleEndian.Uint32(b[16:]), checksum(b[:16]); got != want {
		return request{}, 0, fmt.Errorf("%w: request header checksum %#x, want %#x", errProtocol, got, want)
	}
	r = request{
		kind:  b[0],
		flags: b[1],
		count: int(binary.LittleEndian.Uint16(b[2:])),
		seq:   binary.LittleEndian.Uint32(b[8:]),
	}
	length := uint64(binary.LittleEndian.Uint32(b[4:]))
	switch {
	case r.flags&^flagUnordered != 0:
		err = fmt.Errorf("%w: unknown request flags %#x", errProtocol, r.flags)
	case r.kind == kindRead && (r.count == 0 || r.count > maxFrameReads || length != uint64(r.count)*descriptorSize):
		err = fmt.Errorf("%w: request has %d READs in %d bytes, want 1 to %d READs encoded in %d bytes each",
			errProtocol, r.count, length, maxFrameReads, descriptorSize)
	case r.kind == kindQuery && (r.count != 1 || length < queryPrefixSize || length > queryPrefixSize+maxQueryBytes):
		err = fmt.Errorf("%w: lookup request has %d bytes, want %d to %d",
			errProtocol, length, queryPrefixSize, queryPrefixSize+maxQueryBytes)
	case r.kind != kindRead && r.kind != kindQuery:
		err = fmt.Errorf("%w: unknown request kind %#x", errProtocol, r.kind)
	}
	if err != nil {
		return request{}, 0, err
	}
	if uint64(len(b)-requestHeaderSize) < length {
		return request{}, 0, nil
	}
	r.body = b[requestHeaderSize:][:length:length]
	if got, want := binary.LittleEndian.Uint32(b[12:]), checksum(r.body); got != want {
		return request{}, 0, fmt.Errorf("%w: request body checksum %#x, want %#x", errProtocol, got, want)
	}
	return r, requestHeaderSize + int(length), nil
}

// response is a decoded response header. The receiver validates it against the request.
type response struct {
	kind   uint8
	code   uint8
	index  uint16 // index of the READ in the request frame
	length uint32 // payload size
	seq    uint32 // sequence number of the request frame
	sum    uint32 // payload checksum; data that needs none has the timestamp of its execution instead
}

// needsChecksum reports whether the transport must checksum data from the given region. Objects and
// buckets have their own integrity checks, but control records do not.
func needsChecksum(region rdma.RegionID) bool { return region == rdma.ControlRegion }

// finish computes the length and checksum of the payload in frame and writes the header.
func (r response) finish(frame []byte, checksummed bool) {
	payload := frame[responseHeaderSize:]
	r.length = uint32(len(payload))
	if checksummed {
		r.sum = checksum(payload)
	}
	r.put(frame)
}

// put encodes the header into the first responseHeaderSize bytes of b. Unlike finish, it does not
// compute the payload's length or checksum.
func (r response) put(b []byte) {
	b[0], b[1] = r.kind, r.code
	binary.LittleEndian.PutUint16(b[2:], r.index)
	binary.LittleEndian.PutUint32(b[4:], r.length)
	binary.LittleEndian.PutUint32(b[8:], r.seq)
	binary.LittleEndian.PutUint32(b[12:], r.sum)
	binary.LittleEndian.PutUint32(b[16:], checksum(b[:16]))
}

// parseResponse decodes the header in the first responseHeaderSize bytes of b.
func parseResponse(b []byte) (response, error) {
	b = b[:responseHeaderSize]
	if got, want := binary.LittleEndian.Uint32(b[16:]), checksum(b[:16]); got != want {
		return response{}, fmt.Errorf("%w: response header checksum %#x, want %#x", errProtocol, got, want)
	}
	r := response{
		kind: b[0], code: b[1],
		index:  binary.LittleEndian.Uint16(b[2:]),
		length: binary.LittleEndian.Uint32(b[4:]),
		seq:    binary.LittleEndian.Uint32(b[8:]),
		sum:    binary.LittleEndian.Uint32(b[12:]),
	}
	if (r.kind == kindError || r.kind == kindBye) && r.length != 0 {
		return response{}, fmt.Errorf("%w: response of kind %#x has a %d-byte payload, want none",
			errProtocol, r.kind, r.length)
	}
	return r, nil
}
