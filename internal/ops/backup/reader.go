package backup

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/klauspost/compress/zstd"
	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/storage/layout"
)

// Record is a decoded record with exactly one field set. The caller owns its contents.
type Record struct {
	Cluster    *kvdv1.BackupCluster
	Begin      *kvdv1.BackupShard
	Items      []*kvdv1.BackupItem
	Large      *kvdv1.BackupItem // a value stored in chunks; read its data with Reader.CopyContents
	End        *kvdv1.BackupShard
	Namespaces []*kvdv1.NamespaceInfo
	Finish     *kvdv1.BackupEnd
}

// Reader reads a backup file and validates its checksums, ordering and totals.
type Reader struct {
	r       io.Reader
	decoder *zstd.Decoder
	hash    *xxh3.Hasher
	number  uint32
	offset  int64

	names map[uint32]bool
	// shard is the shard being read. The got field counts the keys and bytes read from it so far.
	shard   *kvdv1.BackupShard
	got     counts
	begun   map[uint32]bool // by shard
	total   counts
	lastNS  uint32
	lastKey []byte
	large   *largeValue // the large value whose contents come next, or nil
	done    bool
}

// NewReader reads the preamble and validates it with CheckPreamble.
func NewReader(r io.Reader) (*Reader, error) {
	x := &Reader{r: r, hash: xxh3.New(), names: map[uint32]bool{}, begun: map[uint32]bool{}}
	b := make([]byte, PreambleLen)
	n, err := io.ReadFull(r, b)
	if err != nil && !isEOF(err) {
		return nil, err
	}
	if err := CheckPreamble(b[:n]); err != nil {
		return nil, err
	}
	_, _ = x.hash.Write(b)
	x.offset = int64(n)
	x.decoder, err = zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(maxRecord))
	return x, err
}

// CheckPreamble validates the first PreambleLen bytes of a file, or all of a shorter one. Errors
// wrap ErrNotBackup, compat.ErrVersion, ErrTruncated or ErrCorrupt.
func CheckPreamble(b []byte) error {
	if m := min(len(b), len(magic)); m == 0 || !bytes.Equal(b[:m], magic[:m]) {
		return fmt.Errorf("%w: invalid magic number", ErrNotBackup)
	}
	if len(b) < PreambleLen {
		return wrapEOF(io.ErrUnexpectedEOF, 0)
	}
	version := binary.LittleEndian.Uint16(b[len(magic):])
	if err := compat.Backup.Check("the backup", uint32(version)); err != nil {
		return err
	}
	if binary.LittleEndian.Uint16(b[len(magic)+2:]) != 0 {
		return corruptf("invalid preamble")
	}
	return nil
}

func isEOF(err error) bool { return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) }

func wrapEOF(err error, offset int64) error {
	if isEOF(err) {
		return fmt.Errorf("%w: unexpected end of file at byte %d", ErrTruncated, offset)
	}
	return err
}

// Offset returns the number of bytes read so far.
func (x *Reader) Offset() int64 { return x.offset }

// Next returns the next record, or io.EOF after the last one. Other errors wrap ErrTruncated or
// ErrCorrupt, or come from the underlying reader.
func (x *Reader) Next() (Record, error) {
	if x.done {
		var b [1]byte
		if n, err := io.ReadFull(x.r, b[:]); n > 0 {
			return Record{}, corruptf("trailing data at byte %d", x.offset)
		} else if !isEOF(err) {
			return Record{}, err
		}
		x.decoder.Close()
		return Record{}, io.EOF
	}
	if err := x.CopyContents(io.Discard); err != nil && !errors.Is(err, ErrOmitted) {
		return Record{}, err
	}
	sum := x.hash.Sum64() // covers everything before this record
	at := x.offset
	k, raw, err := x.payload()
	if err != nil {
		return Record{}, err
	}
	r, err := x.decode(k, raw, sum)
	if err != nil {
		return Record{}, fmt.Errorf("%w (record %d, at byte %d)", err, x.number-1, at)
	}
	return r, nil
}

// payload reads one record and returns its kind and decompressed payload.
func (x *Reader) payload() (kind, []byte, error) {
	at := x.offset
	bad := func(format string, args ...any) (kind, []byte, error) {
		return 0, nil, corruptf("record %d, at byte %d: %s", x.number, at, fmt.Sprintf(format, args...))
	}
	var head [headerLen]byte
	if n, err := io.ReadFull(x.r, head[:]); err != nil {
		return 0, nil, wrapEOF(err, at+int64(n))
	}
	stored := binary.LittleEndian.Uint32(head[4:])
	raw := binary.LittleEndian.Uint32(head[8:])
	if stored > maxRecord || raw > maxRecord {
		return bad("length %d (%d uncompressed) exceeds the limit of %d bytes", stored, raw, maxRecord)
	}
	// Grow the buffer as data arrives, because a corrupt header may overstate the length.
	var payload bytes.Buffer
	if n, err := io.CopyN(&payload, x.r, int64(stored)); err != nil {
		return 0, nil, wrapEOF(err, at+headerLen+n)
	}
	b := payload.Bytes()
	x.offset += headerLen + int64(stored)
	if recordSum(head[:], b) != binary.LittleEndian.Uint64(head[checksumOffset:]) {
		return bad("checksum mismatch")
	}
	if n := binary.LittleEndian.Uint32(head[12:]); n != x.number {
		return bad("unexpected sequence number %d", n)
	}
	_, _ = x.hash.Write(head[:])
	_, _ = x.hash.Write(b)
	switch head[1] {
	case 0:
	case flagCompressed:
		var err error
		if b, err = x.decoder.DecodeAll(b, make([]byte, 0, min(int(raw), 4<<20))); err != nil {
			return bad("failed to decompress: %v", err)
		}
	default:
		return bad("unknown flags %#x", head[1])
	}
	if len(b) != int(raw) || head[2] != 0 || head[3] != 0 {
		return bad("invalid header: payload has %d bytes, header specifies %d", len(b), raw)
	}
	x.number++
	return kind(head[0]), b, nil
}

func (x *Reader) decode(k kind, raw []byte, sum uint64) (r Record, err error) {
	if (k == kindCluster) != (x.number == 1) {
		return r, corruptf("unexpected record of kind %d", k)
	}
	get := func(m proto.Message) error {
		if err := proto.Unmarshal(raw, m); err != nil {
			return corruptf("%v", err)
		}
		return nil
	}
	between := x.shard == nil
	switch {
	case k == kindCluster:
		r.Cluster = &kvdv1.BackupCluster{}
		if err := get(r.Cluster); err != nil {
			return r, err
		}
		if r.Cluster.GetShards() == 0 {
			return r, corruptf("shard count is zero")
		}
		return r, x.addNamespaces(r.Cluster.GetNamespaces())
	case k == kindNamespaces:
		c := &kvdv1.BackupCluster{}
		if err := get(c); err != nil {
			return r, err
		}
		r.Namespaces = c.GetNamespaces()
		return r, x.addNamespaces(r.Namespaces)
	case k == kindBegin && between:
		r.Begin = &kvdv1.BackupShard{}
		if err := get(r.Begin); err != nil {
			return r, err
		}
		return r, x.begin(r.Begin)
	case k == kindItems && !between:
		m := &kvdv1.BackupItems{}
		if err := get(m); err != nil {
			return r, err
		}
		r.Items = m.GetItems()
		return r, x.items(r.Items, false)
	case k == kindLarge && !between:
		r.Large = &kvdv1.BackupItem{}
		if err := get(r.Large); err != nil {
			return r, err
		}
		return r, x.beginLarge(r.Large)
	case k == kindEnd && !between:
		r.End = &kvdv1.BackupShard{}
		if err := get(r.End); err != nil {
			return r, err
		}
		return r, x.end(r.End)
	case k == kindFinish && between:
		r.Finish = &kvdv1.BackupEnd{}
		if err := get(r.Finish); err != nil {
			return r, err
		}
		t := x.total
		if !proto.Equal(r.Finish, &kvdv1.BackupEnd{Shards: t.shards, Keys: t.keys, Bytes: t.bytes, Checksum: sum}) {
			return r, corruptf("read %d shards, %d keys and %d bytes with checksum %016x, expected %d, %d, %d and %016x",
				t.shards, t.keys, t.bytes, sum, r.Finish.GetShards(), r.Finish.GetKeys(), r.Finish.GetBytes(),
				r.Finish.GetChecksum())
		}
		x.done = true
		return r, nil
	}
	return r, corruptf("unexpected record of kind %d", k)
}

func (x *Reader) addNamespaces(all []*kvdv1.NamespaceInfo) error {
	seen := map[string]bool{}
	for _, ns := range all {
		if ns.GetId() == 0 || ns.GetName() == "" || seen[ns.GetName()] {
			return corruptf("invalid or duplicate namespace %q (ID %d)", ns.GetName(), ns.GetId())
		}
		seen[ns.GetName()] = true
		x.names[ns.GetId()] = true
	}
	return nil
}

func (x *Reader) begin(s *kvdv1.BackupShard) error {
	if s.GetShard() == 0 || x.begun[s.GetShard()] {
		return corruptf("shard %d is invalid or repeated", s.GetShard())
	}
	x.begun[s.GetShard()] = true
	x.shard = s
	x.lastNS = 0
	x.lastKey = nil
	x.got = counts{}
	return nil
}

func (x *Reader) items(items []*kvdv1.BackupItem, large bool) error {
	if len(items) == 0 {
		return corruptf("key-value record contains no keys")
	}
	for _, it := range items {
		ns := it.GetNamespaceId()
		key := it.GetKey()
		switch {
		case it.GetManifest() != large:
			return corruptf("key %q is in the wrong kind of record for its value (inline or chunked)", key)
		case !x.names[ns]:
			return corruptf("key %q has unknown namespace ID %d", key, ns)
		case len(key) == 0 || len(key) > layout.MaxKeySize:
			return corruptf("invalid key length: %d bytes", len(key))
		case it.GetExpiresUnixMs() < 0:
			return corruptf("key %q has invalid expiration time %d", key, it.GetExpiresUnixMs())
		case ns < x.lastNS || (ns == x.lastNS && bytes.Compare(key, x.lastKey) <= 0):
			return corruptf("out of order: key %q in namespace %d follows key %q in namespace %d", key, ns, x.lastKey, x.lastNS)
		}
		x.lastNS, x.lastKey = ns, key
		x.got.keys++
		x.got.bytes += ItemBytes(it)
	}
	return nil
}

func (x *Reader) end(s *kvdv1.BackupShard) error {
	if !proto.Equal(s, x.shard) || x.got.keys != s.GetKeys() || x.got.bytes != s.GetBytes() {
		return corruptf("shard %d: read %d keys (%d bytes), expected %d (%d bytes)",
			x.shard.GetShard(), x.got.keys, x.got.bytes, s.GetKeys(), s.GetBytes())
	}
	x.shard = nil
	x.total.shards++
	x.total.keys += s.GetKeys()
	x.total.bytes += s.GetBytes()
	return nil
}

// Summary describes the contents of a backup file.
type Summary struct {
	Cluster *kvdv1.BackupCluster
	// Namespaces lists all namespaces, including those created while the backup was running.
	Namespaces []*kvdv1.NamespaceInfo
	Shards     []*kvdv1.BackupShard
	End        *kvdv1.BackupEnd
	MaxValue   uint64 // size in bytes of the largest value that is not split into chunks
	FileBytes  int64
}

// Verify reads and validates an entire file. If progress is not nil, it is called with the offset
// after each record. Verify returns the same errors as NewReader and Next.
func Verify(r io.Reader, progress func(bytes int64)) (*Summary, error) {
	x, err := NewReader(r)
	if err != nil {
		return nil, err
	}
	s := &Summary{}
	for {
		rec, err := x.Next()
		if errors.Is(err, io.EOF) {
			s.FileBytes = x.Offset()
			return s, nil
		}
		if err != nil {
			return nil, err
		}
		s.add(rec)
		if progress != nil {
			progress(x.Offset())
		}
	}
}

func (s *Summary) add(rec Record) {
	switch {
	case rec.Cluster != nil:
		s.Cluster = rec.Cluster
		s.Namespaces = rec.Cluster.GetNamespaces()
	case rec.Namespaces != nil:
		s.Namespaces = rec.Namespaces
	case rec.End != nil:
		s.Shards = append(s.Shards, rec.End)
	case rec.Finish != nil:
		s.End = rec.Finish
	}
	for _, it := range rec.Items {
		s.MaxValue = max(s.MaxValue, uint64(len(it.GetValue())))
	}
}
