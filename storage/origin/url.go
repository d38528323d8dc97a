package origin

import (
	"errors"
	"fmt"
	"net/url"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

// Schemes lists the schemes that the canonical URL of a store can have.
var Schemes = []string{"az", "file", "gs", "hf", "s3"}

var errParameters = errors.New(
	"the URL has parameters or credentials, which a cluster takes only from its --store; remove them")

// ParseURL returns the canonical form of the URL of a bucket, a prefix or a directory. That form ends in a
// slash and has no parameters, so one URL contains another exactly if it is a prefix of it. Errors never
// quote the URL, in case it contains a secret.
func ParseURL(raw string) (string, error) {
	scheme, rest, _ := strings.Cut(raw, "://")
	if scheme == "file" {
		if !path.IsAbs(rest) {
			return "", errors.New("the URL of a directory starts with file:///")
		}
		if strings.HasSuffix(rest, "?strict=true") {
			return "", errParameters
		}
		return dirURL(rest), nil
	}
	u, err := url.Parse(raw)
	if err != nil || u.Scheme == "" || u.Opaque != "" || u.Fragment != "" {
		return "", errors.New("invalid URL; use one such as s3://bucket/prefix or file:///absolute/path")
	}
	if _, hasPassword := u.User.Password(); hasPassword || u.RawQuery != "" {
		return "", errParameters
	}
	inside := u.Host + u.Path
	switch u.Scheme {
	case "hf": // as in fsspec, only the revision is escaped, and stays so
		inside = rest
	case "abfs", "abfss":
		u.Scheme = "az"
	}
	if u.User != nil { // an Azure container
		inside = u.User.Username() + "@" + inside
	}
	inside = strings.TrimRight(inside, "/")
	if inside == "" {
		return u.Scheme + "://", nil
	}
	if err := CheckKey(inside); err != nil {
		return "", fmt.Errorf("invalid URL: %w", err)
	}
	return u.Scheme + "://" + inside + "/", nil
}

func dirURL(dir string) string { return "file://" + strings.TrimSuffix(path.Clean(dir), "/") + "/" }

// URL returns the canonical URL of the origin with the given name, or "" if its store has none.
func URL(stores []Store, name string) string {
	s, inside := storeOf(stores, name)
	if s.URL == "" || inside == "" {
		return s.URL
	}
	return s.URL + inside + "/"
}

// storeOf returns the store of an origin, which is zero if there is none, and the origin's path in it.
func storeOf(stores []Store, name string) (Store, string) {
	storeName, inside := splitName(name)
	for _, s := range stores {
		if s.Name == storeName {
			return s, inside
		}
	}
	return Store{}, inside
}

// NameOf returns the name of the origin at a canonical URL, in the narrowest store that contains it. It
// fails if there is none, or if the stores that contain it belong to different services.
func NameOf(stores []Store, canonical string) (string, error) {
	var best Store
	for _, s := range stores {
		if s.URL == "" || !strings.HasPrefix(canonical, s.URL) {
			continue
		}
		if best.URL != "" && best.Service != s.Service {
			return "", fmt.Errorf("stores %s and %s both contain %s, at different services; use the name of a namespace",
				best.Name, s.Name, canonical)
		}
		if len(s.URL) > len(best.URL) {
			best = s
		}
	}
	if scheme, _, _ := strings.Cut(canonical, "://"); best.URL == "" && !slices.Contains(Schemes, scheme) {
		return "", fmt.Errorf("%s:// is not supported; use one of %s://", scheme, strings.Join(Schemes, "://, "))
	}
	if best.URL == "" {
		return "", fmt.Errorf("%s is outside the cluster's stores; an operator can allow it by starting every node "+
			"with --store NAME=%[1]s", canonical)
	}
	return path.Join(best.Name, strings.TrimPrefix(canonical, best.URL)), nil
}

// FollowLinks returns a canonical URL with its symbolic links replaced by their targets, as far as the
// directories exist and a store contains both ends. It blocks if the file system does.
func FollowLinks(stores []Store, canonical string) string {
	dir, isDir := strings.CutPrefix(canonical, "file://")
	if !isDir {
		return canonical
	}
	target := dirURL(evalExisting(filepath.Clean(dir)))
	for _, s := range stores {
		if s.URL == "" || !strings.HasPrefix(canonical, s.URL) {
			continue
		}
		// The store keeps its spelling, which is that of its namespaces.
		root := dirURL(evalExisting(filepath.Clean(strings.TrimPrefix(s.URL, "file://"))))
		if inside, ok := strings.CutPrefix(target, root); ok {
			return s.URL + inside
		}
	}
	return canonical
}

// evalExisting is like filepath.EvalSymlinks, but keeps the elements that it cannot evaluate.
func evalExisting(dir string) string {
	if target, err := filepath.EvalSymlinks(dir); err == nil {
		return target
	}
	parent := filepath.Dir(dir)
	if parent == dir {
		return dir
	}
	return filepath.Join(evalExisting(parent), filepath.Base(dir))
}

// Overlap reports whether one of two origins contains the other. It does not follow symbolic links.
func Overlap(stores []Store, a, b string) bool {
	first := place(stores, a)
	second := place(stores, b)
	return strings.HasPrefix(first, second) || strings.HasPrefix(second, first)
}

// Intersect returns the prefix that the objects under a prefix of origin a have in origin b, and whether b can
// have any of them. It does not follow symbolic links.
func Intersect(stores []Store, a, prefix, b string) (string, bool) {
	part := place(stores, a) + prefix
	root := place(stores, b)
	if inside, ok := strings.CutPrefix(part, root); ok {
		return inside, true
	}
	return "", strings.HasPrefix(root, part)
}

// place returns a path that ends in a slash, and is the same under every name of an origin.
func place(stores []Store, name string) string {
	if s, _ := storeOf(stores, name); s.URL != "" {
		return s.Service + " " + URL(stores, name)
	}
	return "store " + path.Clean(name) + "/"
}
