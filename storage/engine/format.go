package engine

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/atomicfs"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/fsutil"
)

const (
	formatFile   = "FORMAT"
	logDir       = "log"
	walDir       = "wal" // a subdirectory of logDir
	stateDir     = "state"
	valuesDir    = "values"
	incomingDir  = "incoming"
	formatMarker = "format-version" // Pebble's name for the marker file that holds a store's format

	// storeFormat fixes Pebble's format version. Pebble upgrades a store irreversibly on open, so a
	// dependency update must not change this value. Raise compat.DataDir along with it.
	storeFormat = pebble.FormatValueSeparation
)

// formatText returns the content of the format file. The version appears twice, so that a flipped bit
// is detected instead of being read as another version.
func formatText(version uint32) string {
	return strings.Repeat(fmt.Sprintf("kvd-engine %d\n", version), 2)
}

// Format returns the version of compat.DataDir that the stored data has. The engine's own records are
// the same in all supported versions, so it is up to the caller to migrate what it has stored. Format
// returns zero if Config.Salvage has ignored a damaged format file.
func (e *Engine) Format() uint32 { return e.format.Load() }

// SetFormat makes the applied state durable, and then records that the data has the given version.
func (e *Engine) SetFormat(version uint32) error {
	if err := e.Flush(); err != nil {
		return err
	}
	if err := writeFormat(e.cfg.FS, e.cfg.Dir, version); err != nil {
		return err
	}
	e.format.Store(version)
	return nil
}

// checkStoreFormat rejects a Pebble database with a newer format, which Pebble would report as
// corrupt.
func checkStoreFormat(f vfs.FS, dir string) error {
	text, err := atomicfs.ReadMarker(f, dir, formatMarker)
	if err != nil || text == "" {
		return nil // the store is new, or Pebble will report the problem
	}
	if n, err := strconv.Atoi(text); err == nil && n > int(storeFormat) {
		return fmt.Errorf("%w %s was written with Pebble's format %d, but this kvd binary supports up to %d: "+
			"run the newer kvd, or restore from a backup",
			ErrFormat, dir, n, storeFormat)
	}
	return nil
}

// prepareDir initializes the directory or checks its format, which it returns. The format file is
// written before the databases are created, so a directory that has databases but no format file is
// rejected.
func prepareDir(f vfs.FS, dir string) (version uint32, err error) {
	if err := makeDir(f, dir); err != nil {
		return 0, err
	}
	if version, err := readFormat(f, dir); version != 0 || err != nil {
		return version, err
	}
	if _, err := f.Stat(f.PathJoin(dir, syncMarkFile)); err == nil { // the directory is kvd's
		return 0, corrupt(f.PathJoin(dir, formatFile), errors.New("the file is missing"))
	}
	for _, sub := range []string{logDir, stateDir} {
		if _, err := f.Stat(f.PathJoin(dir, sub)); err == nil {
			return 0, fmt.Errorf("%w %s contains %s/ but no %s file; restore the file from a backup or use an empty directory",
				ErrFormat, dir, sub, formatFile)
		}
	}
	return compat.DataDir.Max, writeFormat(f, dir, compat.DataDir.Max)
}

// CheckFormat checks the directory's format without modifying it. It returns ErrFormat for an
// unsupported format and ErrCorrupt for a damaged format file. An uninitialized directory is valid.
func CheckFormat(f vfs.FS, dir string) error {
	_, err := readFormat(f, dir)
	return err
}

// readFormat is like CheckFormat, but also returns the version, which is zero if there is no format file.
func readFormat(f vfs.FS, dir string) (version uint32, err error) {
	path := f.PathJoin(dir, formatFile)
	file, err := f.Open(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return 0, nil
	case err != nil:
		return 0, pathError(path, err)
	}
	b, err := io.ReadAll(io.LimitReader(file, 64))
	if err = errors.Join(err, file.Close()); err != nil {
		return 0, pathError(path, err)
	}
	first, rest, complete := strings.Cut(string(b), "\n")
	n, _ := fmt.Sscanf(string(b), "kvd-engine %d\n", &version)
	if n != 1 || !complete || (rest != "" && rest != first+"\n") {
		return 0, fmt.Errorf("%w: %s holds %q, want %q", ErrCorrupt, path, b, formatText(compat.DataDir.Max))
	}
	if err := compat.DataDir.Check(dir, version); err != nil {
		return 0, fmt.Errorf("%w: %w", ErrFormat, err)
	}
	logErr := checkStoreFormat(f, f.PathJoin(dir, logDir))
	stateErr := checkStoreFormat(f, f.PathJoin(dir, stateDir))
	return version, errors.Join(logErr, stateErr)
}

func writeFormat(f vfs.FS, dir string, version uint32) error {
	path := f.PathJoin(dir, formatFile)
	return pathError(path, fsutil.WriteFile(f, path, []byte(formatText(version))))
}

// makeDir creates dir and any missing parents, syncing each parent. Otherwise a crash could lose
// the directory along with the synced files in it.
func makeDir(f vfs.FS, dir string) error {
	if _, err := f.Stat(dir); err == nil || dir == "" {
		return nil
	}
	parent := f.PathDir(dir)
	if parent != dir {
		if err := makeDir(f, parent); err != nil {
			return err
		}
	}
	if err := f.MkdirAll(dir, 0o755); err != nil {
		return pathError(dir, err)
	}
	return syncDir(f, parent)
}

func syncDir(f vfs.FS, dir string) error { return pathError(dir, fsutil.SyncDir(f, dir)) }

// pathError adds the path, and advice if there is any, to a file system error. It returns nil if
// err is nil.
func pathError(path string, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, os.ErrPermission) || vfs.IsNoSpaceError(err) || isReadOnly(err):
		return fmt.Errorf("engine: cannot write %s: %w; check write access and free space", path, err)
	}
	return fmt.Errorf("engine: access %s: %w", path, err)
}
