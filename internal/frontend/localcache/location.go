package localcache

import (
	"cmp"
	"path/filepath"
	"strings"

	"github.com/kvd-io/kvd/internal/base/objecturl"
)

// A Location is what a URL refers to, however it is spelled.
type Location struct {
	// Path is the canonical URL, without symbolic links. It ends in a slash.
	Path string
}

// LocationOf returns the location of a URL in this process's environment.
func LocationOf(rawURL string) Location {
	u, err := objecturl.Parse(rawURL)
	if err != nil {
		return Location{Path: rawURL} // opening the URL reports it
	}
	if u.Scheme == "file" {
		u.Path = strings.TrimSuffix(resolveLinks(cmp.Or(u.Path, "/")), "/")
	}
	return Location{Path: u.Dir()}
}

// resolveLinks follows the symbolic links in as much of a clean, absolute path as exists.
func resolveLinks(path string) string {
	if resolved, err := filepath.EvalSymlinks(path); err == nil {
		return resolved
	}
	if path == "/" {
		return path
	}
	return filepath.Join(resolveLinks(filepath.Dir(path)), filepath.Base(path))
}
