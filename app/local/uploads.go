package local

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/objecturl"
)

// A Location is what a URL refers to, however it is spelled.
type Location struct {
	// Path is the canonical URL, without symbolic links. It ends in a slash.
	Path     string `json:"path"`
	Endpoint string `json:"endpoint,omitempty"`
}

// LocationOf returns the location of a URL in this process's environment.
func LocationOf(rawURL string) Location {
	u, err := objecturl.Parse(rawURL)
	if err != nil {
		return Location{Path: rawURL} // opening the URL reports it
	}
	if u.Scheme == "file" {
		u.Path = strings.TrimSuffix(resolveLinks(cmp.Or(u.Path, "/")), "/")
		return Location{Path: u.Dir()}
	}
	query, _ := url.ParseQuery(u.Query)
	endpoint := cmp.Or(query.Get("endpoint"), query.Get("account_name"))
	if u.Scheme == "s3" {
		store, _ := StoreOf(rawURL) // the URL is valid
		endpoint = store.s3Endpoint()
	}
	return Location{Path: u.Dir(), Endpoint: strings.ToLower(strings.TrimRight(endpoint, "/"))}
}

// resolveLinks follows the symbolic links in as much of a clean, absolute path as exists. A writer creates a missing
// directory, and the next writer must arrive at the same location to find the uploads of the first.
func resolveLinks(path string) string {
	if resolved, err := filepath.EvalSymlinks(path); err == nil {
		return resolved
	}
	if path == "/" {
		return path
	}
	return filepath.Join(resolveLinks(filepath.Dir(path)), filepath.Base(path))
}

// overlaps reports whether the locations may share objects. One store can have many endpoints.
func (l Location) overlaps(other Location) bool { return objecturl.Overlap(l.Path, other.Path) }

// Uploads is the directory of a write-back mount, which may hold acknowledged writes that the origin lacks. The
// mount writes its record before it accepts any, and removes the directory after its last upload.
type Uploads struct {
	Record
	Path string
	// Err is set if the record cannot be read. The writes may then be for any URL, and of any mount.
	Err error
}

func uploadsHome() (string, error) {
	home, err := DataHome()
	return filepath.Join(home, "kvd", "uploads"), err
}

// UploadsPath returns the path of the directory that a write-back mount of a location has on this host. It does not
// depend on the credentials, so that a mount with renewed ones continues the uploads.
func UploadsPath(l Location) (string, error) {
	home, err := uploadsHome()
	return filepath.Join(home, Host()+"-"+ShortName(l.Endpoint, l.Path)), err
}

// AllUploads returns the directories of this user's write-back mounts, on all hosts that share the home.
func AllUploads() []Uploads {
	home, err := uploadsHome()
	if err != nil {
		return nil // nor could a mount have written there
	}
	var all []Uploads
	for _, path := range Entries(home, "") {
		record, err := ReadRecord(path)
		if !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, syscall.ENOTDIR) {
			all = append(all, Uploads{Record: record, Path: path, Err: err})
		}
	}
	return all
}

// UploadsOfMount returns the one of [AllUploads] that may have the writes of a mount on this host. Earlier mounts on
// the same directory may have left others, so serves reports whether the mount is one of a URL without parameters.
func UploadsOfMount(point string, serves func(url string) bool) (Uploads, bool) {
	var found []Uploads
	for _, u := range AllUploads() {
		url, _, _ := strings.Cut(u.URL, "?")
		if u.OnThisHost() && (u.Err != nil || (u.Mount == point && serves(url))) {
			found = append(found, u)
		}
	}
	if len(found) == 0 {
		return Uploads{}, false
	}
	if i := slices.IndexFunc(found, func(u Uploads) bool { return u.Lost }); i >= 0 {
		return found[i], true
	}
	return found[max(slices.IndexFunc(found, Uploads.Running), 0)], true
}

// UploadsTo returns those of [AllUploads] that may have writes under a URL.
func UploadsTo(rawURL string) []Uploads {
	var found []Uploads
	for _, u := range AllUploads() {
		if u.Err != nil || u.Location.overlaps(LocationOf(rawURL)) {
			found = append(found, u)
		}
	}
	return found
}

// runningWriters returns the records of the write-through writers on this host that are running for a part of a
// location.
func runningWriters(l Location) []Record {
	root, err := Root()
	if err != nil {
		return nil
	}
	var running []Record
	for _, path := range Entries(root, WriterPrefix) {
		if record, err := ReadRecord(path); err == nil && record.Location.overlaps(l) && IsLocked(path) {
			running = append(running, record)
		}
	}
	return running
}

// uploadsOnThisHost returns those of [AllUploads] that are known to be on this host and for a part of a location, and
// whose files have not been deleted.
func uploadsOnThisHost(l Location) []Uploads {
	return slices.DeleteFunc(AllUploads(), func(u Uploads) bool {
		return u.Err != nil || u.Lost || !u.OnThisHost() || !u.Location.overlaps(l)
	})
}

// CheckOverlap returns [ErrLocked] if the writer whose record is in the directory at path would share objects with
// another on this host, and either of them writes back. The other would not see the files that await upload, and
// their uploads could replace its newer ones. A write-back mount that has ended counts until its files are uploaded.
func CheckOverlap(path string, l Location, writeBack bool) error {
	for _, u := range uploadsOnThisHost(l) {
		if u.Path == path {
			continue
		}
		if !u.Running() {
			return fmt.Errorf("%w: %s, and unmount it", ErrLocked, u.Warning())
		}
		return fmt.Errorf("%w: a mount of %s with --write-back, whose files this writer would not see; "+
			"use that mount, or run kvd unmount %s", ErrLocked, u.Location.Path, Quote(u.Mount))
	}
	if !writeBack {
		return nil
	}
	if others := runningWriters(l); len(others) > 0 {
		other := others[0]
		return fmt.Errorf("%w: %s writes to %s, and would not see the files that await upload; "+
			"stop it, or use --writable instead of --write-back",
			ErrLocked, cmp.Or(other.Mount, "a job"), other.Location.Path)
	}
	return nil
}

// OnThisHost reports whether the directory belongs to this host.
func (u Uploads) OnThisHost() bool {
	name := filepath.Base(u.Path)
	return name[:max(strings.LastIndex(name, "-"), 0)] == Host()
}

// Running reports whether a mount on this host is known to be using the directory.
func (u Uploads) Running() bool { return u.Err == nil && u.OnThisHost() && IsLocked(u.Path) }

// Config connects to the writer of a mount that is running.
func (u Uploads) Config() client.Config {
	return client.Config{Endpoints: []string{Endpoint}, Dialer: dialerOf(u.Path), Namespace: WriterNamespace}
}

// Remedy says how to upload the writes of a mount that has ended.
func (u Uploads) Remedy() string {
	command := fmt.Sprintf("run kvd mount %s %s --write-back", Quote(u.URL), Quote(u.Mount))
	if u.Location.Path != "" && u.Location.Endpoint != LocationOf(u.URL).Endpoint {
		return fmt.Sprintf("select the endpoint %s again, and %s", cmp.Or(u.Location.Endpoint, "of AWS"), command)
	}
	return command
}

// Warning describes the writes in the directory to someone who does not read through its mount.
func (u Uploads) Warning() string {
	switch {
	case u.Err != nil:
		return fmt.Sprintf("%s may hold files that await upload, but its record cannot be read: %v; to upload them, "+
			"stop their mount with umount and mount its URL again with --write-back", u.Path, u.Err)
	case u.Lost:
		return fmt.Sprintf("the files that awaited upload to %s on host %s were deleted; check what the bucket has, "+
			"and then run rm -r %s", u.Location.Path, u.Host, Quote(u.Path))
	case u.Running():
		return fmt.Sprintf("the mount of %s on %s uploads in the background; to wait for it, run kvctl flush %s",
			u.Location.Path, u.Mount, Quote(u.URL))
	case u.OnThisHost():
		return fmt.Sprintf("an earlier mount of %s ended before it had uploaded everything; to upload the rest, %s",
			u.Location.Path, u.Remedy())
	}
	here, _ := UploadsPath(u.Location)
	return fmt.Sprintf("a mount of %s on host %s may not have uploaded everything; run kvd status there, "+
		"or, if that host is gone for good, run mv -T %s %s here and then %s",
		u.Location.Path, u.Host, Quote(u.Path), Quote(here), u.Remedy())
}

// suggestedCommand matches the start of a kvctl command that needs a URL or a namespace. Its groups are the command's
// name and, if a URL follows, the start of that. A URL takes the place of the placeholder PREFIX.
var suggestedCommand = regexp.MustCompile(
	`\bkvctl (?:-n ` + WriterNamespace + ` )?(flush|resolve|refresh|revisions|tag|jobs)\b(?: PREFIX\b|( '?\w+://))?`)

// Readdress adds a URL to the kvctl commands in a message that lack one. Nodes and clients suggest commands without
// knowing how the user has named the data.
func Readdress(message, rawURL string) string {
	return suggestedCommand.ReplaceAllStringFunc(message, func(command string) string {
		groups := suggestedCommand.FindStringSubmatch(command)
		name, hasURL := groups[1], groups[2] != ""
		if hasURL {
			return command
		}
		return fmt.Sprintf("kvctl -n %s %s", Quote(rawURL), name)
	})
}

// Readdressing returns a writer that applies [Readdress] to each write.
func Readdressing(w io.Writer, rawURL string) io.Writer { return readdresser{w, rawURL} }

type readdresser struct {
	w   io.Writer
	url string
}

func (r readdresser) Write(p []byte) (int, error) {
	if _, err := io.WriteString(r.w, Readdress(string(p), r.url)); err != nil {
		return 0, err
	}
	return len(p), nil
}

var plainWord = regexp.MustCompile(`^[\w./:@+=-]+$`)

// Quote returns s as one word of a shell command.
func Quote(s string) string {
	if plainWord.MatchString(s) {
		return s
	}
	return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
}
