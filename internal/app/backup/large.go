package backup

import (
	"io"

	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

// verifier checks the contents of a large value against its manifest.
type verifier struct {
	key       []byte
	digest    [16]byte
	remaining int64
	hash      *xxh3.Hasher
}

func newVerifier(it *kvdv1.BackupItem) (*verifier, error) {
	m, err := layout.DecodeManifest(it.GetValue())
	if err != nil {
		return nil, corruptf("key %q: %v", it.GetKey(), err)
	}
	return &verifier{key: it.GetKey(), digest: m.Digest, remaining: m.Size, hash: xxh3.New()}, nil
}

func (v *verifier) add(data []byte) error {
	_, _ = v.hash.Write(data) // never fails
	v.remaining -= int64(len(data))
	if len(data) == 0 || v.remaining < 0 || v.remaining == 0 && v.hash.Sum128().Bytes() != v.digest {
		return corruptf("contents of key %q do not match its length and digest", v.key)
	}
	return nil
}

// Large appends a large (chunked) value: first the item that holds its manifest, then its contents.
// It gets the contents by calling chunk(0), chunk(1) and so on until the value is complete.
func (x *Writer) Large(it *kvdv1.BackupItem, chunk func(index int64) ([]byte, error)) error {
	v, err := newVerifier(it)
	if err != nil {
		return err
	}
	x.got.keys++
	x.got.bytes += ItemBytes(it)
	x.state.total.bytes += uint64(v.remaining)
	if err := x.record(kindLarge, it); err != nil {
		return err
	}
	for i := int64(0); v.remaining > 0; i++ {
		data, err := chunk(i)
		if err != nil {
			return err
		}
		if err := v.add(data); err != nil {
			return err
		}
		if err := x.record(kindData, &kvdv1.BackupItem{Value: data}); err != nil {
			return err
		}
	}
	return nil
}

func (x *Reader) beginLarge(it *kvdv1.BackupItem) (err error) {
	if x.large, err = newVerifier(it); err != nil {
		return err
	}
	x.total.bytes += uint64(x.large.remaining)
	return x.items([]*kvdv1.BackupItem{it}, true)
}

// CopyContents writes the value of the most recent Record.Large to w. The checksum is verified
// last, so the caller must not trust the bytes unless CopyContents returns nil. If CopyContents is
// not called, Next verifies and skips the value.
func (x *Reader) CopyContents(w io.Writer) error {
	for x.large != nil && x.large.remaining > 0 {
		k, raw, err := x.payload()
		if err != nil {
			return err
		}
		var data kvdv1.BackupItem
		if k != kindData || proto.Unmarshal(raw, &data) != nil {
			return corruptf("contents of key %q are incomplete at byte %d", x.large.key, x.offset)
		}
		if err := x.large.add(data.GetValue()); err != nil {
			return err
		}
		if _, err := w.Write(data.GetValue()); err != nil {
			return err
		}
	}
	return nil
}
