package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
)

const (
	// timestampTick exceeds the interval at which the kernel advances the time that it gives to modified files.
	timestampTick = 20 * time.Millisecond
	// maxCopyPasses limits the attempts to copy a directory that keeps changing.
	maxCopyPasses = 50
	// runningName is the file that would make a node on a copy wait until the original's process has exited.
	runningName = "RUNNING"
)

// A dirState describes the files and subdirectories of a data directory, by their relative paths.
type dirState map[string]fileState

type fileState struct {
	isDir    bool
	inode    uint64
	size     int64
	modified int64
}

func readDirState(dir string) (dirState, error) {
	state := dirState{}
	err := fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
		var info fs.FileInfo
		if err == nil {
			info, err = entry.Info()
		}
		switch {
		case errors.Is(err, fs.ErrNotExist) && name != ".": // a running node has just removed it
		case err != nil:
			return err
		case info.IsDir():
			state[name] = fileState{isDir: true}
		case info.Mode().IsRegular() && name != runningName:
			inode := info.Sys().(*syscall.Stat_t).Ino
			state[name] = fileState{inode: inode, size: info.Size(), modified: info.ModTime().UnixNano()}
		}
		return nil
	})
	return state, err
}

// digest returns a string that changes whenever a file does.
func (s dirState) digest() string { return localcache.ShortName(fmt.Sprint(s)) }

// copyDataDir copies a data directory whose node may be running, and returns the state that the copy has.
//
// It repeats the copying of what has changed, until no file has changed during a whole pass. The copy then has
// what the directory had at one moment, which is what the node would have left behind if it had been killed.
func copyDataDir(ctx context.Context, from, to string) (dirState, error) {
	copied := dirState{}
	for range maxCopyPasses {
		state, err := readDirState(from)
		if err != nil || maps.Equal(state, copied) {
			return state, err
		}
		// After this pause, a write cannot give a file the timestamp that it has in state.
		if !syncutil.Sleep(ctx, timestampTick) {
			return nil, ctx.Err()
		}
		if err := copyChanges(from, to, copied, state); err != nil {
			return nil, err
		}
		copied = state
	}
	return nil, errors.New("its files keep changing")
}

// copyChanges brings a copy of a directory from one state to the next.
func copyChanges(from, to string, before, after dirState) error {
	for name := range before {
		if _, ok := after[name]; !ok {
			if err := os.RemoveAll(filepath.Join(to, name)); err != nil {
				return err
			}
		}
	}
	for name, file := range after {
		target := filepath.Join(to, name)
		var err error
		if file.isDir {
			err = os.MkdirAll(target, 0o700)
		} else if file != before[name] {
			err = copyFile(filepath.Join(from, name), target)
		}
		// The next pass notices a file that has been removed.
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

func copyFile(from, to string) error {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer source.Close()
	if err := os.MkdirAll(filepath.Dir(to), 0o700); err != nil {
		return err
	}
	target, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(target, source)
	return errors.Join(err, target.Close())
}
