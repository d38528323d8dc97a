package engine

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"io/fs"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2/record"

	"github.com/kvd-io/kvd/internal/base/fsutil"
)

const (
	// tornFile exists from when Open drops an unreadable commit until ClearTornLog.
	tornFile = "TORN"

	// The layout of Pebble's WAL: records consist of chunks, which do not span blocks. A chunk's
	// header is checksum(4) length(2) type(1) segment number(4) synced offset(8).
	walBlockLen     = 32 << 10
	walHeaderLen    = 19
	walNumberOffset = 7
)

// verifyFiles checks the synced part of each WAL segment and MANIFEST, and durably notes if a
// segment ends in an unreadable commit, of which Pebble will leave no trace.
func (e *Engine) verifyFiles() error {
	if err := e.marks.verifyPresent(); err != nil {
		return err
	}
	if err := e.marks.verify(true); err != nil {
		return err
	}
	_, err := e.fs.Stat(e.tornPath())
	if !errors.Is(err, fs.ErrNotExist) {
		e.torn.Store(true)
		return pathError(e.tornPath(), err)
	}
	for _, m := range e.marks.snapshot() {
		if !isWAL(m.name) {
			continue
		}
		path := e.fs.PathJoin(e.cfg.Dir, m.name)
		data, err := fsutil.ReadFile(e.fs, path)
		if err != nil {
			return pathError(path, err)
		}
		number, _ := strconv.ParseUint(strings.TrimSuffix(e.fs.PathBase(path), ".log"), 10, 64)
		if endsTorn(data, number, m.id) {
			e.torn.Store(true)
			return pathError(e.tornPath(), fsutil.WriteFile(e.fs, e.tornPath(), nil))
		}
	}
	return nil
}

// endsTorn reports whether the last intact record of a WAL segment is followed by a trace of
// another one. The rest of a segment holds zeros or records of an earlier segment, so the traces are
// the segment's number, which begins a record, and the ID of its sync mark, which ends a commit.
func endsTorn(data []byte, number, id uint64) bool {
	r := openSegment(record.NewReader, data, number)
	var end int64
	for {
		next, err := r.Next()
		if err == nil {
			_, err = io.Copy(io.Discard, next)
		}
		if err != nil {
			break
		}
		end = r.Offset()
	}
	if padding := walBlockLen - end%walBlockLen; padding < walHeaderLen {
		end += padding
	}
	rest := data[min(end, int64(len(data))):]
	if len(rest) < walNumberOffset+4 {
		return len(bytes.Trim(rest, "\x00")) > 0
	}
	return binary.LittleEndian.Uint32(rest[walNumberOffset:]) == uint32(number) ||
		bytes.Contains(rest, binary.LittleEndian.AppendUint64(nil, id))
}

// openSegment is generic because Pebble does not export the type of a segment's number.
func openSegment[N ~uint64](open func(io.Reader, N) *record.Reader, data []byte, number uint64) *record.Reader {
	return open(bytes.NewReader(data), N(number))
}

func (e *Engine) tornPath() string { return e.fs.PathJoin(e.cfg.Dir, tornFile) }

// TornLog reports whether this or an earlier Open dropped an unreadable commit from the end of the
// log. The engine cannot tell whether a crash interrupted that commit, or whether it was synced and
// then damaged.
func (e *Engine) TornLog() bool { return e.torn.Load() }

// ClearTornLog records that the dropped commit no longer matters.
func (e *Engine) ClearTornLog() error {
	// The directory is not synced: if the file reappears, the caller only checks again.
	if err := e.fs.Remove(e.tornPath()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return pathError(e.tornPath(), err)
	}
	e.torn.Store(false)
	return nil
}
