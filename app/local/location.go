package local

import (
	"cmp"
	"fmt"
	"net/url"
	"path/filepath"
	"regexp"
	"strings"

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

// suggestedCommand matches the start of a kvctl command that needs a URL or a namespace. Its groups are the command's
// name and, if a URL follows, the start of that. A URL takes the place of the placeholder PREFIX.
var suggestedCommand = regexp.MustCompile(
	`\bkvctl (flush|resolve|refresh|revisions|tag|jobs)\b(?: PREFIX\b|( '?\w+://))?`)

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

var plainWord = regexp.MustCompile(`^[\w./:@+=-]+$`)

// Quote returns s as one word of a shell command.
func Quote(s string) string {
	if plainWord.MatchString(s) {
		return s
	}
	return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
}
