// Package objecturl parses the URLs by which users name data: s3://bucket/prefix, file:///directory
// and the like.
//
// They are not the URLs of RFC 3986. As in the AWS CLI, what follows the bucket is the key itself, so
// %, # and spaces stand for themselves. Only ? is special: it starts parameters such as endpoint=URL.
//
// Errors never quote a URL, because a mistaken one can contain a secret.
package objecturl

import (
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"path"
	"regexp"
	"strings"
)

// A URL names a bucket, a prefix, a directory or an object.
type URL struct {
	Scheme string // in lowercase; abfs and abfss become az
	// Path is what follows "://", without parameters and trailing slashes. It is empty for all buckets
	// of a scheme, and for the root directory.
	Path  string
	Query string // the parameters, escaped as in HTTP
}

// maxSize limits a URL or a name. It leaves room for the longest key and for parameters.
const maxSize = 16 << 10

// strictQuery is the only parameter of a directory, in whose URL any other ? is a part of a name.
const strictQuery = "strict=true"

var (
	schemePrefix = regexp.MustCompile(`^[A-Za-z][A-Za-z0-9+.-]*://`)
	// brokenScheme matches a scheme that lacks a slash, as after filepath.Clean or Python's pathlib.
	brokenScheme = regexp.MustCompile(`^(?i)(s3|gs|az|abfss?|hf|file)(:/?|//)([^/].*)$`)
	parameters   = regexp.MustCompile(`^\w+=`)
)

// Is reports whether s starts like a URL.
func Is(s string) bool { return schemePrefix.MatchString(s) }

// Parse parses a URL. It accepts any scheme.
func Parse(raw string) (URL, error) {
	if err := checkSize(raw); err != nil {
		return URL{}, err
	}
	if !Is(raw) {
		return URL{}, errNotURL(raw)
	}
	scheme, rest, _ := strings.Cut(raw, "://")
	switch scheme = strings.ToLower(scheme); scheme {
	case "file":
		return parseFile(rest)
	case "abfs", "abfss":
		scheme = "az"
	}
	location, query, hasQuery := strings.Cut(rest, "?")
	u := URL{Scheme: scheme, Path: strings.TrimRight(location, "/"), Query: query}
	if bucket, _, _ := strings.Cut(u.Path, "/"); strings.Contains(bucket, ":") {
		return URL{}, errors.New("invalid URL: it has credentials or a port where the bucket belongs; " +
			"set those in the environment")
	}
	if path.IsAbs(u.Path) {
		return URL{}, fmt.Errorf("invalid URL: no bucket follows %s://; name one, or write file:/// for a directory", scheme)
	}
	if u.Path != "" && !isPlainPath(u.Path) {
		return URL{}, errors.New(`invalid URL: its path has a control character, or an empty, "." or ".." element`)
	}
	if _, err := url.ParseQuery(query); hasQuery && (err != nil || !parameters.MatchString(query)) {
		return URL{}, errors.New("invalid URL: ? must be followed by parameters, as NAME=VALUE; " +
			"if it is a part of a key, name that key relative to the URL of a directory")
	}
	return u, nil
}

func checkSize(s string) error {
	if len(s) > maxSize {
		return fmt.Errorf("a URL or name of %d bytes exceeds the limit of %d", len(s), maxSize)
	}
	return nil
}

func parseFile(location string) (URL, error) {
	if !path.IsAbs(location) {
		return URL{}, errors.New("invalid URL: that of a directory starts with file:///")
	}
	u := URL{Scheme: "file"}
	location, strict := strings.CutSuffix(location, "?"+strictQuery)
	if strict {
		u.Query = strictQuery
	}
	u.Path = strings.TrimSuffix(path.Clean(location), "/")
	return u, nil
}

// isPlainPath reports whether no server could take p for another path. Some treat \ as a separator.
func isPlainPath(p string) bool {
	p = strings.ReplaceAll(p, `\`, "/")
	return p != "." && fs.ValidPath(p) && !strings.ContainsFunc(p, func(r rune) bool { return r < ' ' })
}

// ParseDir is like [Parse] followed by [URL.Dir], for a URL that is given to a cluster. It rejects
// parameters, because only the cluster's operator decides where its credentials are sent.
func ParseDir(raw string) (string, error) {
	u, err := Parse(raw)
	if err != nil {
		return "", err
	}
	if u.Query != "" {
		return "", errors.New("the URL has parameters, which only a cluster's operator can set; " +
			"remove the ? and what follows it")
	}
	return u.Dir(), nil
}

// Dir returns the canonical form of u as a directory. That form ends in a slash and has no parameters,
// so one directory contains another exactly if it is a prefix of it.
func (u URL) Dir() string {
	if u.Path == "" && u.Scheme != "file" {
		return u.Scheme + "://"
	}
	return u.Scheme + "://" + u.Path + "/"
}

// String is like [URL.Dir], but keeps the parameters.
func (u URL) String() string {
	if u.Query == "" {
		return u.Dir()
	}
	return u.Dir() + "?" + u.Query
}

// Split returns the directory that contains u, with the same parameters, and the name of u in it. If u
// is a bucket or the root directory, Split returns u and an empty name.
func (u URL) Split() (dir URL, name string) {
	if i := strings.LastIndexByte(u.Path, '/'); i >= 0 {
		u.Path, name = u.Path[:i], u.Path[i+1:]
	}
	return u, name
}

// Overlap reports whether one of two canonical directories, or prefixes of keys, contains the other.
func Overlap(a, b string) bool { return strings.HasPrefix(a, b) || strings.HasPrefix(b, a) }

// Intersect takes the start of some objects' URLs and a canonical directory. It returns the prefix that
// the keys of those objects have in the directory, and whether it can contain any of them.
func Intersect(start, dir string) (prefix string, ok bool) {
	if prefix, ok := strings.CutPrefix(start, dir); ok {
		return prefix, true
	}
	return "", strings.HasPrefix(dir, start)
}

// CheckScheme returns an error if s is a URL whose scheme lacks a slash or the colon, as s3:/bucket does.
// Programs call it on an argument that may also be a key, which such a URL would pass for.
func CheckScheme(s string) error {
	m := brokenScheme.FindStringSubmatch(s)
	if m == nil || (m[2] == ":" && !strings.Contains(m[3], "/")) { // such as the key file:1
		return nil
	}
	start := strings.ToLower(m[1]) + "://"
	if start == "file://" {
		start += "/"
	}
	return fmt.Errorf("invalid URL: it must start with %s instead of %s%s", start, m[1], m[2])
}

// CheckName returns an error if s, which should be a URL or the name of a namespace, is a mistake for a
// URL. It lets a program name that mistake before it looks for a cluster.
func CheckName(s string) error {
	if err := checkSize(s); err != nil {
		return err
	}
	switch {
	case Is(s):
		_, err := Parse(s)
		return err
	case strings.Contains(s, "/"):
		return errNotURL(s)
	}
	return nil
}

// Describe returns how a message refers to a URL or to the name of a namespace. A URL stands for itself,
// because those who name their data by URL need not know that namespaces exist.
func Describe(s string) string {
	if Is(s) {
		return s
	}
	return "namespace " + s
}

func errNotURL(s string) error {
	if err := CheckScheme(s); err != nil {
		return err
	}
	if strings.HasPrefix(s, "/") || strings.HasPrefix(s, ".") || strings.HasPrefix(s, "~") {
		return errors.New("not a URL: write a directory as file:///absolute/path")
	}
	return errors.New("not a URL: it lacks a scheme, as in s3://bucket/prefix")
}
