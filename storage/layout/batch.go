package layout

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/internal/base/chaos"
)

// A batch is a list of writes to one shard that share a Raft log entry. These limits bound how long
// the entry delays the shard's other writes.
const (
	// MaxBatchWrites is the most writes in a batch.
	MaxBatchWrites = 1024
	// MaxBatchBytes limits the total size of a batch's keys, values and attributes.
	MaxBatchBytes = 1 << 20
)

// A Write is one element of a batch. A delete has only a Key.
type Write struct {
	Key, Value []byte
	Manifest   bool // Value is an encoded Manifest
}

// WriteHeaderSize is the size of an encoded Write without its key and value. The header has the
// key's length in two bytes, the value's length in four, and one byte for Manifest.
const WriteHeaderSize = 7

// AppendWrite appends a write to an encoded batch. Its key must be greater than the previous
// write's, and at most MaxKeySize bytes long.
func AppendWrite(batch []byte, w Write) []byte {
	var manifest byte
	if w.Manifest {
		manifest = 1
	}
	batch = binary.LittleEndian.AppendUint16(batch, uint16(len(w.Key)))
	batch = binary.LittleEndian.AppendUint32(batch, uint32(len(w.Value)))
	batch = append(batch, manifest)
	batch = append(batch, w.Key...)
	return append(batch, w.Value...)
}

var (
	errBatchMalformed = errors.New("malformed batch of writes")
	errBatchOrder     = errors.New("the keys of a batch must be distinct and in ascending order")
)

// DecodeWrites returns the writes of an encoded batch, which they alias.
//
// It refuses a batch whose keys are not strictly ascending. The writes of a batch share a version,
// so two writes of one key would give one version two values.
func DecodeWrites(batch []byte) ([]Write, error) {
	count := 0
	for rest := batch; len(rest) > 0; count++ {
		if count == MaxBatchWrites {
			return nil, fmt.Errorf("a batch may have at most %d writes", MaxBatchWrites)
		}
		var ok bool
		if _, rest, ok = cutWrite(rest); !ok {
			return nil, errBatchMalformed
		}
	}
	writes := make([]Write, count)
	for i := range writes {
		writes[i], batch, _ = cutWrite(batch)
		if i > 0 && bytes.Compare(writes[i-1].Key, writes[i].Key) >= 0 && !chaos.Broken(chaos.KeyTwiceInBatch) {
			return nil, errBatchOrder
		}
	}
	return writes, nil
}

// cutWrite decodes the first write of a batch.
func cutWrite(batch []byte) (w Write, rest []byte, ok bool) {
	if len(batch) < WriteHeaderSize {
		return Write{}, nil, false
	}
	keyEnd := WriteHeaderSize + uint64(binary.LittleEndian.Uint16(batch))
	end := keyEnd + uint64(binary.LittleEndian.Uint32(batch[2:]))
	manifest := batch[6]
	if end > uint64(len(batch)) || manifest > 1 {
		return Write{}, nil, false
	}
	w = Write{Key: batch[WriteHeaderSize:keyEnd:keyEnd], Value: batch[keyEnd:end:end], Manifest: manifest == 1}
	return w, batch[end:], true
}

// IsReservedKey reports whether key is a chunk key or a write-back key. A batch may contain neither.
func IsReservedKey(key []byte) bool { return IsChunkKey(key) || IsWriteBackKey(key) }
