package plugin

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/cmd/kvd-csi/internal/ipc"
)

// volumes keeps the records of the volumes on a host, and makes the driver's directory match them. The
// records are saved first, so the next process completes a change that a crash has cut short. No method
// waits for a mount, the mounter or the cluster. It is safe for concurrent use.
type volumes struct {
	dir    ipc.Dir
	caFile string // may be empty
	shmDir string
	// stop is called for each mount that has lost its last volume.
	stop func(id string)

	mu       sync.Mutex
	byTarget map[string]volume
}

func (s *volumes) recordFile() string { return s.dir.Path("volumes.json") }

// clientDir returns what a client volume shows.
func (s *volumes) clientDir(id string) string { return s.dir.Path("clients", id) }

// load reads the records of the previous process.
func (s *volumes) load() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.byTarget = map[string]volume{}
	text, err := os.ReadFile(s.recordFile())
	if err == nil {
		err = json.Unmarshal(text, &s.byTarget)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("read the volumes from %s: %w; drain the host and remove that file", s.recordFile(), err)
	}
	return nil
}

func (s *volumes) saveLocked() error {
	text, _ := json.Marshal(s.byTarget) // cannot fail
	return replaceFile(s.recordFile(), text, 0o600)
}

// replaceFile gives a file new contents atomically, unless it has them.
func replaceFile(path string, data []byte, mode os.FileMode) error {
	if old, err := os.ReadFile(path); err == nil && bytes.Equal(old, data) {
		return nil
	}
	if err := os.WriteFile(path+"~", data, mode); err != nil {
		return err
	}
	return os.Rename(path+"~", path)
}

// find returns the volume at a target path.
func (s *volumes) find(target string) (volume, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	v, ok := s.byTarget[target]
	return v, ok
}

// sharesWith reports whether two volumes may use one mount. Only mounts of a revision are shared. On a
// live one, a new pod would see what was cached before it started, and other pods' unfinished files.
func (v volume) sharesWith(other volume) bool {
	return v.Spec.Revision != "" && v.Spec == other.Spec && v.Account == other.Account
}

// put records a volume, and writes the files that it needs. It returns the volume with its ID.
func (s *volumes) put(v volume) (volume, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, other := range s.byTarget {
		if v.ID == "" && v.sharesWith(other) {
			v.ID = other.ID
		}
	}
	if v.ID == "" {
		v.ID = rand.Text()
	}
	s.byTarget[v.Target] = v
	if err := s.saveLocked(); err != nil {
		return v, err
	}
	if v.Client {
		return v, s.writeClient(v)
	}
	if identify(s.dir.Point(v.ID)) == (fileID{}) {
		if err := os.MkdirAll(s.dir.Point(v.ID), 0o700); err != nil {
			return v, err
		}
	}
	return v, s.writeTokenLocked(v.ID)
}

// writeTokenLocked gives a mount the token that lasts longest among those of its volumes.
func (s *volumes) writeTokenLocked(id string) error {
	var best token
	for _, v := range s.byTarget {
		if v.ID == id && v.Token.Expires.After(best.Expires) {
			best = v.Token
		}
	}
	if best.Text == "" {
		return nil
	}
	return replaceFile(s.dir.TokenFile(id), []byte(best.Text), 0o600)
}

// writeClient fills the directory of a client volume. Its files are for all users, because the pod's is
// unknown.
func (s *volumes) writeClient(v volume) error {
	dir := s.clientDir(v.ID)
	if err := os.MkdirAll(filepath.Join(dir, "shm"), 0o755); err != nil {
		return err
	}
	if v.Token.Text != "" {
		if err := replaceFile(filepath.Join(dir, "token"), []byte(v.Token.Text), 0o644); err != nil {
			return err
		}
	}
	if s.caFile == "" {
		return nil
	}
	ca, err := os.ReadFile(s.caFile)
	if err != nil {
		return err
	}
	return replaceFile(filepath.Join(dir, "ca.crt"), ca, 0o644)
}

// attach makes a volume appear at its target path. Its mount must exist.
func (s *volumes) attach(v volume) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byTarget[v.Target].ID != v.ID {
		return errors.New("the volume was removed")
	}
	stage := s.dir.Path("stage")
	if v.Client {
		if err := bind(s.clientDir(v.ID), stage, v.Target, true); err != nil {
			return err
		}
		if identify(s.shmDir) == (fileID{}) {
			return nil // clients read over the network
		}
		// Connecting to a socket needs no writable mount, and a pod must not replace one.
		return bind(s.shmDir, stage, filepath.Join(v.Target, "shm"), true)
	}
	if identify(s.dir.Point(v.ID)).device == identify(s.dir.Mount(v.ID)).device {
		return fmt.Errorf("the mounter's mounts do not appear in %s; "+
			"set mountPropagation to Bidirectional there, for both the plugin and the mounter", s.dir)
	}
	return bind(s.dir.Point(v.ID), stage, v.Target, v.Spec.ReadOnly)
}

// remove unmounts a target path, and forgets its volume if there is one.
func (s *volumes) remove(target string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := removePoint(target); err != nil {
		return err
	}
	delete(s.byTarget, target)
	return errors.Join(s.saveLocked(), s.tidyLocked())
}

// tidyLocked removes the directories that no volume uses, and replaces the tokens of pods that are gone.
func (s *volumes) tidyLocked() error {
	all := slices.Collect(maps.Values(s.byTarget))
	used := func(id string) bool { return slices.ContainsFunc(all, func(v volume) bool { return v.ID == id }) }
	var errs []error
	mounts, _ := os.ReadDir(s.dir.Mounts()) // there may be none yet
	for _, entry := range mounts {
		if used(entry.Name()) {
			errs = append(errs, s.writeTokenLocked(entry.Name()))
		} else {
			errs = append(errs, s.removeMount(entry.Name()))
		}
	}
	clients, _ := os.ReadDir(s.clientDir(""))
	for _, entry := range clients {
		if !used(entry.Name()) {
			errs = append(errs, os.RemoveAll(s.clientDir(entry.Name())))
		}
	}
	return errors.Join(errs...)
}

func (s *volumes) removeMount(id string) error {
	defer s.stop(id)
	if err := removePoint(s.dir.Point(id)); err != nil {
		return err
	}
	return os.RemoveAll(s.dir.Mount(id))
}
