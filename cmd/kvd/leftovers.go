package main

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/app/mount/control"
	"github.com/kvd-io/kvd/internal/fsutil"
)

// A location is what the URL of a mount refers to, however it is spelled.
type location struct {
	// Path is SCHEME://BUCKET/PREFIX or file:///DIR, and ends in a slash.
	Path     string `json:"path"`
	Endpoint string `json:"endpoint,omitempty"`
}

func locationOf(rawURL string) location {
	if dir, ok := strings.CutPrefix(rawURL, "file://"); ok {
		dir = filepath.Clean(strings.TrimSuffix(dir, "?strict=true"))
		if resolved, err := filepath.EvalSymlinks(dir); err == nil {
			dir = resolved
		}
		return location{Path: "file://" + strings.TrimSuffix(dir, "/") + "/"}
	}
	u, err := url.Parse(rawURL)
	if err != nil {
		return location{Path: rawURL} // opening the store reports it
	}
	// In Azure's URLs, the user is a container.
	root := path.Join(u.Host, u.User.Username(), u.Path)
	endpoint := cmp.Or(u.Query().Get("endpoint"), u.Query().Get("account_name"))
	if u.Scheme == "s3" {
		endpoint = cmp.Or(endpoint, os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"))
	}
	return location{
		Path:     u.Scheme + "://" + root + "/",
		Endpoint: strings.ToLower(strings.TrimRight(endpoint, "/")),
	}
}

// overlaps reports whether the locations may share objects. One store can have many endpoints.
func (l location) overlaps(other location) bool { return nested(l.Path, other.Path) }

// fileName returns a short name that depends on all of s.
func fileName(s string) string {
	sum := sha256.Sum256([]byte(s))
	return fmt.Sprintf("%x", sum[:8])
}

// noteName is the file that holds an uploadNote in a node's directory.
const noteName = "uploads.json"

// An uploadNote says that a node's directory may hold acknowledged writes that the origin lacks. A write-back
// mount writes it before it accepts any, locks it while it runs, and removes it after its last upload.
type uploadNote struct {
	location
	URL string `json:"url"`
}

// readNote returns the note in dir, and whether there is one that no running mount holds.
func readNote(dir string) (note uploadNote, left bool) {
	f, err := os.Open(filepath.Join(dir, noteName))
	if err != nil {
		return uploadNote{}, false
	}
	defer func() { _ = f.Close() }()
	if errors.Is(syscall.Flock(int(f.Fd()), syscall.LOCK_SH|syscall.LOCK_NB), syscall.EWOULDBLOCK) {
		return uploadNote{}, false
	}
	err = json.NewDecoder(f).Decode(&note)
	return note, err == nil
}

// write replaces the note in dir durably. It is locked until the returned file is closed.
func (n uploadNote) write(dir string) (*os.File, error) {
	f, err := os.OpenFile(filepath.Join(dir, noteName+".tmp"), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return nil, err
	}
	err = errors.Join(syscall.Flock(int(f.Fd()), syscall.LOCK_EX), json.NewEncoder(f).Encode(n), f.Sync())
	if err == nil {
		err = os.Rename(f.Name(), filepath.Join(dir, noteName))
	}
	if err == nil {
		err = fsutil.SyncDir(vfs.Default, dir)
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// removeNote removes the note in dir, if there is one.
func removeNote(dir string) error { return removeIfExists(filepath.Join(dir, noteName)) }

func removeIfExists(path string) error {
	if err := os.Remove(path); !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}

// remedy returns the command that uploads what the note in dir stands for.
func (n uploadNote) remedy(dir string) string {
	return fmt.Sprintf("kvd mount %s DIRECTORY --write-back --cache-dir %s", control.Quote(n.URL), control.Quote(dir))
}

// writableHome returns the directory that has an entry for each of this user's writable mounts: the node's
// directory, or a link to it. A node holds the only copy of what it has not uploaded, so that must not
// be where users and tools delete files to free space.
func writableHome() (string, error) {
	home, err := dataHome()
	return filepath.Join(home, "kvd", "mount"), err
}

// publishDir lets leftovers find a directory that was chosen with --cache-dir.
func publishDir(dir string) error {
	home, err := writableHome()
	if err != nil || filepath.Dir(dir) == home {
		return err
	}
	if err := os.MkdirAll(home, 0o700); err != nil {
		return err
	}
	err = os.Symlink(dir, filepath.Join(home, fileName(dir)))
	if errors.Is(err, os.ErrExist) {
		return nil
	}
	return err
}

// leftovers returns a warning for each earlier mount that may hold acknowledged writes to the location of url,
// except the one whose uploads this node continues. It does not upload them, because they may need
// other credentials.
func (e *embeddedSettings) leftovers(url string) (warnings []string) {
	home, err := writableHome()
	if err != nil {
		return nil
	}
	var continued string
	if e.acceptsWrites() {
		continued, _ = e.dataDir(url) // starting the node reports any error
		continued, _ = filepath.EvalSymlinks(continued)
	}
	entries, _ := os.ReadDir(home) // there may have been no writable mount
	for _, entry := range entries {
		dir, err := filepath.EvalSymlinks(filepath.Join(home, entry.Name()))
		if err != nil || dir == continued {
			continue
		}
		if note, left := readNote(dir); left && note.overlaps(locationOf(url)) {
			warnings = append(warnings, fmt.Sprintf("an earlier mount of %s ended before it had uploaded everything, "+
				"so files may be missing or outdated here; to upload them, run %s", note.Path, note.remedy(dir)))
		}
	}
	return warnings
}
