package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/base/fsutil"
)

// record is a JSON document with a checksum.
type record struct {
	Data json.RawMessage `json:"data"`
	Sum  uint64          `json:"sum,string"`
}

// WriteRecord atomically and durably stores v as JSON with a checksum. Calls for the same path must
// not run concurrently.
func WriteRecord(f vfs.FS, path string, v any) error {
	data, err := json.Marshal(v)
	if err == nil {
		data, err = json.Marshal(record{data, xxh3.Hash(data)})
	}
	if err != nil {
		return fmt.Errorf("encode %s: %w", path, err)
	}
	return invalid(fsutil.WriteFile(f, path, append(data, '\n')))
}

// ReadRecord decodes a file written by WriteRecord into v. It leaves v unchanged if the file does
// not exist, and returns ErrDamaged if it is corrupt.
func ReadRecord(f vfs.FS, path string, v any) error {
	b, err := fsutil.ReadFile(f, path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return invalid(err)
	}
	var r record
	if json.Unmarshal(b, &r) != nil || xxh3.Hash(r.Data) != r.Sum {
		return fmt.Errorf("%w: %s: checksum mismatch", ErrDamaged, path)
	}
	return invalid(json.Unmarshal(r.Data, v))
}
