package backup

import (
	"encoding/binary"
	"fmt"
	"io"

	"github.com/klauspost/compress/zstd"
	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
)

// Writer writes a backup file. Call its methods in the order in which their records appear in the
// file. After an error, only Rollback may be called.
type Writer struct {
	w       io.Writer
	encoder *zstd.Encoder
	state   Mark
	open    *kvdv1.BackupShard // the shard that is being written
	got     counts             // keys and bytes written to the open shard
}

type counts struct {
	shards      uint32
	keys, bytes uint64
}

// Mark is a position between shards that Rollback can return to.
type Mark struct {
	// Offset is the length of the file at the mark, in bytes.
	Offset int64

	number uint32
	hash   xxh3.Hasher
	total  counts
	names  int // number of namespaces written so far
}

// NewWriter writes the preamble to w. Each record is later written in a single Write call.
func NewWriter(w io.Writer) (*Writer, error) {
	encoder, err := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1))
	if err != nil {
		return nil, fmt.Errorf("create compressor: %w", err)
	}
	x := &Writer{w: w, encoder: encoder}
	x.state.hash = *xxh3.New()
	b := append([]byte(nil), magic[:]...)
	b = binary.LittleEndian.AppendUint16(b, uint16(compat.Backup.Max))
	b = binary.LittleEndian.AppendUint16(b, 0)
	return x, x.write(b)
}

func (x *Writer) write(b []byte) error {
	_, _ = x.state.hash.Write(b) // never fails
	n, err := x.w.Write(b)
	x.state.Offset += int64(n)
	return err
}

func (x *Writer) record(k kind, m proto.Message) error {
	raw, err := proto.Marshal(m)
	if err != nil {
		return fmt.Errorf("encode record: %w", err)
	}
	if len(raw) > maxRecord {
		return fmt.Errorf("write backup: record of %d bytes exceeds the limit of %d", len(raw), maxRecord)
	}
	b := make([]byte, headerLen, headerLen+len(raw)/2+64)
	b[0] = byte(k)
	if k == kindItems || k == kindData || k == kindCluster || k == kindNamespaces {
		b[1] = flagCompressed
		b = x.encoder.EncodeAll(raw, b)
	}
	if b[1] == 0 || len(b)-headerLen >= len(raw) {
		b[1], b = 0, append(b[:headerLen], raw...)
	}
	binary.LittleEndian.PutUint32(b[4:], uint32(len(b)-headerLen))
	binary.LittleEndian.PutUint32(b[8:], uint32(len(raw)))
	binary.LittleEndian.PutUint32(b[12:], x.state.number)
	binary.LittleEndian.PutUint64(b[checksumOffset:], recordSum(b[:headerLen], b[headerLen:]))
	x.state.number++
	return x.write(b)
}

// recordSum returns the checksum of a record, excluding its checksum field.
func recordSum(head, payload []byte) uint64 {
	h := xxh3.New()
	_, _ = h.Write(head[:checksumOffset])
	_, _ = h.Write(payload)
	return h.Sum64()
}

// Cluster writes the cluster metadata. It must be called first.
func (x *Writer) Cluster(c *kvdv1.BackupCluster) error {
	x.state.names = len(c.GetNamespaces())
	return x.record(kindCluster, c)
}

// Namespaces writes the namespace list of c if it has grown since it was last written.
func (x *Writer) Namespaces(c *kvdv1.BackupCluster) error {
	if len(c.GetNamespaces()) <= x.state.names {
		return nil
	}
	x.state.names = len(c.GetNamespaces())
	return x.record(kindNamespaces, &kvdv1.BackupCluster{
		Index: c.GetIndex(), Term: c.GetTerm(), Namespaces: c.GetNamespaces(),
	})
}

// BeginShard starts a shard's section of the file. The argument gives the numbers of keys and bytes
// that will follow.
func (x *Writer) BeginShard(s *kvdv1.BackupShard) error {
	if x.open != nil {
		panic("backup: BeginShard called before EndShard") // caller bug
	}
	x.open = proto.Clone(s).(*kvdv1.BackupShard)
	x.got = counts{}
	return x.record(kindBegin, s)
}

// Items appends items to the open shard. They must sort after all previous items. Items does not
// retain them.
func (x *Writer) Items(items []*kvdv1.BackupItem) error {
	for _, it := range items {
		x.got.keys++
		x.got.bytes += ItemBytes(it)
	}
	return x.record(kindItems, &kvdv1.BackupItems{Items: items})
}

// EndShard finishes the shard that BeginShard started. It fails if the numbers of keys and bytes
// written differ from those passed to BeginShard.
func (x *Writer) EndShard() error {
	s := x.open
	if x.got.keys != s.GetKeys() || x.got.bytes != s.GetBytes() {
		return fmt.Errorf("shard %d: received %d keys (%d bytes), expected %d (%d bytes)",
			s.GetShard(), x.got.keys, x.got.bytes, s.GetKeys(), s.GetBytes())
	}
	x.open = nil
	x.state.total.shards++
	x.state.total.keys += x.got.keys
	x.state.total.bytes += x.got.bytes
	return x.record(kindEnd, s)
}

// Mark returns the current position. It must be called between shards.
func (x *Writer) Mark() Mark { return x.state }

// Rollback resets the writer to m. The caller must truncate the file to m.Offset.
func (x *Writer) Rollback(m Mark) { x.open, x.state = nil, m }

// Finish writes the last record and returns the totals.
func (x *Writer) Finish() (*kvdv1.BackupEnd, error) {
	t := x.state.total
	end := &kvdv1.BackupEnd{Shards: t.shards, Keys: t.keys, Bytes: t.bytes, Checksum: x.state.hash.Sum64()}
	if err := x.record(kindFinish, end); err != nil {
		return nil, err
	}
	return end, x.encoder.Close()
}
