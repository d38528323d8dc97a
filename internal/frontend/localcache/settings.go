package localcache

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/kvd-io/kvd/internal/base/parse"
)

// The variables that configure the local cache. A process reads them when it starts one.
const (
	DirVariable    = "KVD_CACHE_DIR"
	SizeVariable   = "KVD_CACHE_SIZE"
	MemoryVariable = "KVD_CACHE_MEMORY"
)

// DirRemedy is the remedy for a problem with [Root].
const DirRemedy = "set " + DirVariable + " to a directory on a local disk with free space"

// Root creates and returns the directory that holds this user's caches and logs. Only their tags are irreplaceable. It
// depends neither on the home, which may be shared or small, nor on TMPDIR or the host's name, of which each job
// or container may have its own.
func Root() (string, error) {
	if runtime.GOOS != "linux" { // see Dir.Entry
		return "", errors.New("the local cache requires Linux; use a cluster, such as that of kvd dev")
	}
	parents := []string{"/var/tmp", "/tmp"}
	dir, err := parse.Env(DirVariable, parse.Path)
	if err != nil {
		return "", fmt.Errorf("create the local cache: %w", err)
	}
	if dir != "" {
		parents = []string{dir}
	}
	var first error
	for _, parent := range parents {
		root, err := createRoot(parent)
		if err == nil {
			return root, nil
		}
		first = cmp.Or(first, err)
	}
	return "", fmt.Errorf("create the local cache: %w; %s", first, DirRemedy)
}

func createRoot(parent string) (string, error) {
	if !filepath.IsAbs(parent) { // the cache's users have different working directories
		return "", fmt.Errorf("%s is not an absolute path", parent)
	}
	dir, err := CreateDir(filepath.Join(parent, fmt.Sprintf("kvd-cache-%d", os.Geteuid())))
	if err != nil {
		return "", err
	}
	return dir.Path, dir.Close()
}

// Host returns the name of this host, in a form that can be part of a file name.
func Host() string {
	host, _ := os.Hostname()
	return cmp.Or(strings.ReplaceAll(host, "/", "_"), "localhost")
}

// DataHome returns the user's directory for application data. Unlike a cache directory, it is not emptied by
// tools that free disk space.
func DataHome() (string, error) {
	if dir := os.Getenv("XDG_DATA_HOME"); dir != "" {
		return filepath.Abs(dir)
	}
	home, err := os.UserHomeDir()
	if err != nil {
		return "", errors.New("neither HOME nor XDG_DATA_HOME is set")
	}
	return filepath.Join(home, ".local", "share"), nil
}
