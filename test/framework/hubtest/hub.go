// Package hubtest is a fake of the Hugging Face Hub with one repository, and of its download server.
//
// Like the Hub, it lists directories before files, redirects small files to itself and large ones to
// a signed address elsewhere, and lets anyone list a gated repository.
package hubtest

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"path"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

// LargeSize is the size in bytes from which a file is on the download server.
const LargeSize = 1 << 10

// Kinds of request.
const (
	API      = "api"
	Resolve  = "resolvers"
	Download = "download"
)

// Options change the behavior of a Hub.
type Options struct {
	// Token is the only valid one. Private and Gated make it necessary.
	Token          string
	Private, Gated bool
	// AllowanceUsed means that the account may download nothing more.
	AllowanceUsed bool
	PageSize      int    // 1000 if zero
	DownloadURL   string // replaces the address of the download server in redirects
	// Intercept is called before each request, and returns true if it has answered.
	Intercept func(kind string, w http.ResponseWriter, r *http.Request) bool
}

// Stats count what a Hub has received and sent.
type Stats struct {
	Requests     map[string]int // by kind
	Bytes        int64          // of files
	LeakedTokens int            // received by the download server
}

// A Hub is safe for concurrent use.
type Hub struct {
	URL        string
	repository string
	servers    []*httptest.Server

	mu        sync.Mutex
	options   Options
	stats     Stats
	revisions map[string]*commit // by branch, tag and ID
	large     map[string][]byte  // by hash
	commits   int
	signature int // which the download server accepts
}

type commit struct {
	id    string
	time  time.Time
	files map[string]file
}

type file struct {
	hash string
	data []byte
}

func (f file) isLarge() bool { return len(f.data) >= LargeSize }

// Start serves an empty repository, whose name is ORG/NAME or datasets/ORG/NAME.
func Start(repository string) *Hub {
	h := &Hub{
		repository: repository,
		stats:      Stats{Requests: map[string]int{}},
		revisions:  map[string]*commit{},
		large:      map[string][]byte{},
	}
	h.servers = []*httptest.Server{
		httptest.NewServer(http.HandlerFunc(h.serve)),
		httptest.NewServer(http.HandlerFunc(h.serveDownload)),
	}
	h.URL = h.servers[0].URL
	h.Commit("main", nil)
	return h
}

// Close stops the servers.
func (h *Hub) Close() {
	for _, s := range h.servers {
		s.Close()
	}
}

// SetOptions replaces the options.
func (h *Hub) SetOptions(o Options) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.options = o
}

// TakeStats returns the counts since the previous call.
func (h *Hub) TakeStats() Stats {
	h.mu.Lock()
	defer h.mu.Unlock()
	stats := h.stats
	h.stats = Stats{Requests: map[string]int{}}
	return stats
}

// Commit changes files on a branch, which it creates if necessary, and returns the commit's ID. It
// deletes the files whose data is nil.
func (h *Hub) Commit(branch string, changes map[string][]byte) string {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.commits++
	c := &commit{
		id:    fmt.Sprintf("%040x", h.commits),
		time:  time.Unix(1_700_000_000+60*int64(h.commits), 0).UTC(),
		files: map[string]file{},
	}
	if parent := h.revisions[branch]; parent != nil {
		c.files = maps.Clone(parent.files)
	}
	for name, data := range changes {
		f := file{fmt.Sprintf("%x", sha256.Sum256(data)), data}
		if f.isLarge() {
			h.large[f.hash] = data
		} else {
			f.hash = f.hash[:40]
		}
		c.files[name] = f
		if data == nil {
			delete(c.files, name)
		}
	}
	h.revisions[branch] = c
	h.revisions[c.id] = c
	return c.id
}

// Squash replaces all commits and branches with one commit that has the files of main.
func (h *Hub) Squash() {
	id := h.Commit("main", nil)
	h.mu.Lock()
	defer h.mu.Unlock()
	maps.DeleteFunc(h.revisions, func(_ string, c *commit) bool { return c.id != id })
	h.signature++
}

// ExpireDownloads invalidates the addresses to which the Hub has redirected so far.
func (h *Hub) ExpireDownloads() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.signature++
}

// Refuse answers that a rate limit is used up for some seconds.
func Refuse(w http.ResponseWriter, kind string, seconds int) {
	w.Header().Set("RateLimit", fmt.Sprintf("%q;r=0;t=%d", kind, seconds))
	w.WriteHeader(http.StatusTooManyRequests)
}

func fail(w http.ResponseWriter, status int, code string) {
	w.Header().Set("X-Error-Code", code)
	w.WriteHeader(status)
}

// begin counts a request, and reports whether it is still unanswered.
func (h *Hub) begin(kind string, w http.ResponseWriter, r *http.Request) (Options, bool) {
	h.mu.Lock()
	h.stats.Requests[kind]++
	if kind == Download && r.Header.Get("Authorization") != "" {
		h.stats.LeakedTokens++
	}
	o := h.options
	h.mu.Unlock()
	return o, o.Intercept == nil || !o.Intercept(kind, w, r)
}

func (h *Hub) serve(w http.ResponseWriter, r *http.Request) {
	typed := h.repository
	if !strings.HasPrefix(typed, "datasets/") {
		typed = "models/" + typed
	}
	address := r.URL.EscapedPath()
	kind := Resolve
	if strings.HasPrefix(address, "/api/") && !strings.HasPrefix(address, "/api/resolve-cache/") {
		kind = API
	}
	o, ok := h.begin(kind, w, r)
	if !ok {
		return
	}
	var route, rest string
	for name, prefix := range map[string]string{
		"revision": "/api/" + typed + "/revision/",
		"tree":     "/api/" + typed + "/tree/",
		"cache":    "/api/resolve-cache/" + typed + "/",
		"resolve":  "/" + h.repository + "/resolve/",
	} {
		if after, ok := strings.CutPrefix(address, prefix); ok {
			route = name
			rest = after
		}
	}
	revision, name, _ := strings.Cut(rest, "/")
	revision, _ = url.PathUnescape(revision)
	name, _ = url.PathUnescape(name)
	h.mu.Lock()
	c := h.revisions[revision]
	h.mu.Unlock()

	authorization := r.Header.Get("Authorization")
	anonymous := authorization == ""
	switch {
	case !anonymous && authorization != "Bearer "+o.Token, anonymous && (o.Private || route == ""):
		w.WriteHeader(http.StatusUnauthorized)
	case route == "":
		fail(w, http.StatusNotFound, "RepoNotFound")
	case c == nil:
		fail(w, http.StatusNotFound, "RevisionNotFound")
	case route == "revision":
		_ = json.NewEncoder(w).Encode(map[string]any{"sha": c.id, "lastModified": c.time})
	case route == "tree":
		serveTree(w, r, o, c, name)
	case anonymous && o.Gated && name != "README.md":
		fail(w, http.StatusUnauthorized, "GatedRepo")
	case o.AllowanceUsed:
		fail(w, http.StatusPaymentRequired, "EgressLimitReached")
	case c.files[name].hash == "":
		fail(w, http.StatusNotFound, "EntryNotFound")
	case route == "cache":
		w.Header().Set("ETag", strconv.Quote(c.files[name].hash))
		h.serveBytes(w, r, c.files[name].data)
	default:
		f := c.files[name]
		w.Header().Set("X-Repo-Commit", c.id)
		w.Header().Set("X-Linked-Etag", strconv.Quote(f.hash))
		w.Header().Set("Location", "/api/resolve-cache/"+typed+"/"+c.id+"/"+url.PathEscape(name))
		if f.isLarge() {
			w.Header().Set("X-Linked-Size", strconv.Itoa(len(f.data)))
			w.Header().Set("Location", h.downloadAddress(f))
		}
		w.WriteHeader(http.StatusTemporaryRedirect)
	}
}

func (h *Hub) downloadAddress(f file) string {
	h.mu.Lock()
	defer h.mu.Unlock()
	server := cmp.Or(h.options.DownloadURL, h.servers[1].URL)
	return fmt.Sprintf("%s/%s?Signature=%d", server, f.hash, h.signature)
}

func (h *Hub) serveDownload(w http.ResponseWriter, r *http.Request) {
	if _, ok := h.begin(Download, w, r); !ok {
		return
	}
	h.mu.Lock()
	data := h.large[path.Base(r.URL.Path)]
	valid := r.URL.Query().Get("Signature") == strconv.Itoa(h.signature)
	h.mu.Unlock()
	if !valid || data == nil {
		w.WriteHeader(http.StatusForbidden)
		return
	}
	w.Header().Set("ETag", `"not the hash"`)
	h.serveBytes(w, r, data)
}

func (h *Hub) serveBytes(w http.ResponseWriter, r *http.Request, data []byte) {
	w.Header().Set("Content-Type", "application/octet-stream")
	http.ServeContent(countingWriter{w, h}, r, "", time.Time{}, bytes.NewReader(data))
}

type countingWriter struct {
	http.ResponseWriter
	hub *Hub
}

func (w countingWriter) Write(p []byte) (int, error) {
	w.hub.mu.Lock()
	w.hub.stats.Bytes += int64(len(p))
	w.hub.mu.Unlock()
	return w.ResponseWriter.Write(p)
}

func serveTree(w http.ResponseWriter, r *http.Request, o Options, c *commit, dir string) {
	query := r.URL.Query()
	masked := o.Gated && r.Header.Get("Authorization") == ""
	entries := c.entries(dir, query.Get("recursive") == "true", masked)
	if len(entries) == 0 && dir != "" {
		fail(w, http.StatusNotFound, "EntryNotFound")
		return
	}
	start, _ := strconv.Atoi(query.Get("cursor"))
	end := start + cmp.Or(o.PageSize, 1000)
	if end < len(entries) {
		query.Set("cursor", strconv.Itoa(end))
		// Mirrors pass on this link to the real Hub.
		next := "https://hub.invalid" + r.URL.EscapedPath() + "?" + query.Encode()
		w.Header().Set("Link", "<"+next+`>; rel="next"`)
	}
	_ = json.NewEncoder(w).Encode(entries[start:min(end, len(entries))])
}

func (c *commit) entries(dir string, recursive, masked bool) []map[string]any {
	if dir != "" {
		dir += "/"
	}
	listed := func(name string) bool {
		rest, inside := strings.CutPrefix(name, dir)
		return inside && (recursive || !strings.Contains(rest, "/"))
	}
	dirs := map[string]bool{}
	for name := range c.files {
		for parent := path.Dir(name); parent != "."; parent = path.Dir(parent) {
			dirs[parent] = true
		}
	}
	entries := []map[string]any{}
	for _, name := range slices.Sorted(maps.Keys(dirs)) {
		if listed(name) {
			entries = append(entries, map[string]any{"type": "directory", "path": name, "oid": c.id, "size": 0})
		}
	}
	for _, name := range slices.Sorted(maps.Keys(c.files)) {
		f := c.files[name]
		entry := map[string]any{"type": "file", "path": name, "oid": f.hash[:40], "size": len(f.data)}
		switch {
		case f.isLarge() && masked:
			entry["lfs"] = map[string]any{"oid": strings.Repeat("*", len(f.hash))}
		case f.isLarge():
			entry["lfs"] = map[string]any{"oid": f.hash}
		}
		if listed(name) {
			entries = append(entries, entry)
		}
	}
	return entries
}
