package localcache

import (
	"cmp"
	"path/filepath"
	"strings"

	"github.com/kvd-io/kvd/internal/base/objecturl"
)

// LocationOf returns what a URL refers to in this process's environment, however it is spelled. That is the
// canonical URL, without symbolic links. It ends in a slash.
func LocationOf(rawURL string) string {
	u, err := objecturl.Parse(rawURL)
	if err != nil {
		return rawURL // opening the URL reports it
	}
	if u.Scheme == "file" {
		u.Path = strings.TrimSuffix(resolveLinks(cmp.Or(u.Path, "/")), "/")
	}
	return u.Dir()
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
