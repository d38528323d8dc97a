package cloud

import (
	"cmp"
	"context"
	"encoding/json"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// This is the driver for the Hugging Face Hub. A file's version is its hash at a commit. The hash
// names what nodes cache, and the commit lets them read it after the branch has moved. See
// docs/design/origins.md.

const (
	maxRedirects = 5
	// maxRateLimitWait is twice the Hub's window. It keeps a wrong header from blocking a store.
	maxRateLimitWait = 10 * time.Minute
	// maxRemembered limits a memo. The address of a download takes about 2 KB.
	maxRemembered = 4096
)

var (
	// hubDomains have the Hub and its download servers.
	hubDomains = []string{"huggingface.co", "hf.co"}

	// hubPath matches [TYPE/]ORG/NAME[@REVISION][/PATH]. As in fsspec, two kinds of revision may have
	// slashes, and others must escape them.
	hubPath = regexp.MustCompile(
		`^(\w[\w.-]*/\w[\w.-]*)(?:@(refs/convert/[\w.-]+|refs/pr/\d+|[^/]+))?(?:/(.+))?$`)
	validCommit = regexp.MustCompile(`^[0-9a-f]{40}$`)
	// validHash matches the SHA-1 of a file in Git, and the SHA-256 of a large one.
	validHash = regexp.MustCompile(`^([0-9a-f]{40}|[0-9a-f]{64})$`)
	// nextLink matches the link to a listing's next page, and captures its URL.
	nextLink = regexp.MustCompile(`(?i)<([^>]*)>[^<]*\brel\s*=\s*"?next\b`)
	// exhaustedLimit matches a RateLimit header with no requests left. It captures the seconds left.
	exhaustedLimit = regexp.MustCompile(`;\s*r=0\s*;\s*t=(\d+)`)
)

var (
	errHubPath = errors.New("no repository is named; write it in full, as in hf://ORG/MODEL or " +
		"hf://datasets/ORG/NAME@REVISION/PATH")
	errNoRepository = fmt.Errorf("%w: the repository does not exist or is private; check its spelling, and that "+
		"a dataset's starts with datasets/; for a private one, %s", errMissing, hubLogin)
	errNoRevision = fmt.Errorf("%w: the repository has no such branch, tag or commit; check what follows the @, "+
		"and write a slash in it as %%2F", errMissing)
	errAllowance = fmt.Errorf("%w: the account has used up its allowance of downloads from the Hub; wait until it is "+
		"renewed, or raise it in the account's settings", origin.ErrDenied)
	errGated = fmt.Errorf("%w: the repository is gated; request access on its page, and for that account, %s",
		origin.ErrDenied, hubLogin)
)

// A hub is the state that the origins of one store share.
type hub struct {
	endpoint  *url.URL
	domains   []string // to which a redirect may lead
	access    Access
	anonymous bool
	hadToken  atomic.Bool // whether any request has had one
	limits    rateLimits
}

func newHubStore(u objecturl.URL, query url.Values, a Access) (origin.Store, error) {
	root := u.Path
	if owner, _, _ := strings.Cut(root, "/"); strings.Contains(owner, "@") {
		return origin.Store{}, errCredentials
	}
	if root != "" && origin.CheckKey(root) != nil {
		return origin.Store{}, errURL
	}
	h, err := newHub(query, a)
	if err != nil {
		return origin.Store{}, err
	}
	open := func(inside string) (origin.Driver, error) { return h.open(path.Join(root, inside)) }
	return origin.Store{Open: open}, nil
}

func newHub(query url.Values, a Access) (*hub, error) {
	if err := checkParameters(query, "endpoint", "cdn", "anonymous"); err != nil {
		return nil, err
	}
	anonymous, err := boolParameter(query, "anonymous", false)
	if err != nil {
		return nil, err
	}
	endpoint, err := parseEndpoint(cmp.Or(a.Endpoint, "https://huggingface.co"))
	if err != nil {
		return nil, fmt.Errorf("%w; check HF_ENDPOINT and the parameter endpoint", err)
	}
	return &hub{
		endpoint:  endpoint,
		domains:   slices.Concat(hubDomains, []string{endpoint.Hostname()}, query["cdn"]),
		access:    a,
		anonymous: anonymous,
	}, nil
}

// open returns the driver for what follows hf:// in a URL.
func (h *hub) open(location string) (origin.Driver, error) {
	kind := "models"
	switch first, rest, _ := strings.Cut(location, "/"); first {
	case "models", "datasets", "spaces", "kernels":
		kind = first
		location = rest
	case "buckets":
		return nil, errors.New("kvd cannot read the Hub's buckets; use a model or a dataset")
	}
	match := hubPath.FindStringSubmatch(location)
	if match == nil {
		return nil, errHubPath
	}
	name := match[1]
	// As in fsspec, only the revision is unescaped.
	revision, err := url.PathUnescape(cmp.Or(match[2], "main"))
	if err != nil || origin.CheckKey(revision) != nil {
		return nil, errHubPath
	}
	prefix := match[3]
	if prefix != "" {
		prefix += "/"
	}
	r := &hubRepository{
		hub:      h,
		http:     h.access.newHTTPClient(),
		api:      h.endpoint.String() + "/api/" + kind + "/" + name,
		resolver: h.endpoint.String() + "/" + strings.TrimPrefix(kind+"/", "models/") + name + "/resolve",
		revision: revision,
		commits:  newMemo[hubCommit](),
		files:    newMemo[hubFile](),
	}
	return newBucket(r, prefix, h.access.Classifier), nil
}

// owns reports whether u is on the configured endpoint, which alone may see the token.
func (h *hub) owns(u *url.URL) bool {
	return u.Scheme == h.endpoint.Scheme && u.Host == h.endpoint.Host
}

// authorize adds the token to a request, if there is one and the request may have it.
func (h *hub) authorize(req *http.Request) error {
	if h.anonymous || !h.owns(req.URL) {
		return nil
	}
	credentials, err := obtain(req.Context(), h.access.Credentials, errNoHubCredentials)
	if credentials.Token != "" {
		req.Header.Set("Authorization", "Bearer "+credentials.Token)
		h.hadToken.Store(true)
	}
	return err
}

// redirectTarget returns where a response leads, provided that a node may go there.
func (h *hub) redirectTarget(from *url.URL, resp *http.Response) (*url.URL, error) {
	to, err := from.Parse(resp.Header.Get("Location"))
	if err != nil || to.User != nil {
		return nil, malformed("the response has an invalid redirect")
	}
	if to.Scheme != "https" && to.Scheme != h.endpoint.Scheme {
		return nil, fmt.Errorf("%w: the Hub redirects to %.100q without TLS; use an endpoint that does not",
			origin.ErrMisconfigured, h.hostOf(to, resp.Request))
	}
	for _, domain := range h.domains {
		if strings.HasSuffix("."+strings.ToLower(to.Hostname()), "."+strings.ToLower(domain)) {
			return to, nil
		}
	}
	return nil, fmt.Errorf("%w: the Hub redirects to %.100q; if you trust that host, add cdn=HOST to the URL",
		origin.ErrMisconfigured, h.hostOf(to, resp.Request))
}

// limitOf names the rate limit toward which a request counts.
func (h *hub) limitOf(u *url.URL) string {
	inAPI := strings.TrimPrefix(u.Path, h.endpoint.Path)
	switch {
	case !h.owns(u):
		return "downloads"
	case strings.HasPrefix(inAPI, "/api/") && !strings.HasPrefix(inAPI, "/api/resolve-cache/"):
		return "API requests"
	}
	return "requests for files"
}

// rateLimits remembers until when the Hub refuses each kind of request, so that none is sent in vain.
type rateLimits struct {
	mu    sync.Mutex
	until map[string]time.Time
}

func rateLimited(limit string) error {
	return fmt.Errorf("%w: the Hub's limit on %s is used up; wait, or for a higher one, %s",
		origin.ErrRateLimited, limit, hubLogin)
}

func (l *rateLimits) check(limit string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Now().Before(l.until[limit]) {
		return rateLimited(limit)
	}
	return nil
}

// record takes the header of a response with status 429.
func (l *rateLimits) record(limit string, header http.Header) {
	text := header.Get("Retry-After")
	if match := exhaustedLimit.FindStringSubmatch(header.Get("RateLimit")); match != nil {
		text = match[1]
	}
	wait, _ := time.ParseDuration(text + "s") // without one, the origin's backoff applies
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.until == nil {
		l.until = map[string]time.Time{}
	}
	l.until[limit] = time.Now().Add(min(wait, maxRateLimitWait))
}

// A hubRepository is the api of one branch, tag or commit of a repository.
type hubRepository struct {
	hub      *hub
	http     httpClient
	api      string // the URL below which it is described
	resolver string // the URL below which its files are
	revision string

	commits memo[hubCommit] // by ID
	// files saves a request to the Hub for each chunk, which would soon reach its rate limit.
	files memo[hubFile] // by fileID
}

func (r *hubRepository) close()             { r.http.close() }
func (r *hubRepository) reloadCredentials() { r.hub.access.Credentials.Reload() }

// HasSnapshots implements origin.Snapshotter.
func (*hubRepository) HasSnapshots() bool { return true }

// CurrentSnapshot implements origin.Snapshotter.
func (r *hubRepository) CurrentSnapshot(ctx context.Context) (string, error) {
	c, err := r.commit(ctx, r.revision)
	return c.ID, err
}

// unsorted is true because the Hub lists directories before files.
func (*hubRepository) unsorted() bool { return true }

// send makes one request, and returns a success or a redirect. The caller closes the body.
func (r *hubRepository) send(ctx context.Context, method, address, byteRange string) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, address, nil)
	if err != nil {
		return nil, transportError(err)
	}
	limit := r.hub.limitOf(req.URL)
	if err := r.hub.limits.check(limit); err != nil {
		return nil, err
	}
	req.Header.Set("User-Agent", "kvd")
	req.Header.Set("Accept-Encoding", "identity")
	if byteRange != "" {
		req.Header.Set("Range", byteRange)
	}
	if err := r.hub.authorize(req); err != nil {
		return nil, err
	}
	resp, err := r.http.Do(req)
	if err != nil {
		return nil, transportError(err)
	}
	if resp.StatusCode < http.StatusMultipleChoices || isRedirect(resp) {
		return resp, nil
	}
	failure := readHubError(resp)
	if resp.StatusCode == http.StatusTooManyRequests {
		r.hub.limits.record(limit, resp.Header)
		return nil, r.http.report(failure, rateLimited(limit))
	}
	err = r.http.report(failure, r.causeOf(failure))
	// The Hub takes a request for an anonymous one if its token has expired, or is missing because its
	// file is being replaced. The code may then claim that the repository does not exist.
	if resp.StatusCode == http.StatusUnauthorized && r.hub.owns(req.URL) && r.hub.hadToken.Load() {
		return nil, origin.BadCredentials(err)
	}
	return nil, err
}

func isRedirect(resp *http.Response) bool {
	return resp.StatusCode/100 == 3 && resp.Header.Get("Location") != ""
}

// readHubError reads and closes the body of an error. The Hub repeats its message in a header, also for
// a HEAD request. Its download servers answer like S3.
func readHubError(resp *http.Response) errorResponse {
	defer discard(resp.Body)
	body, _ := io.ReadAll(resp.Body) // the status is enough
	var document struct{ Code, Message, Error string }
	if json.Unmarshal(body, &document) != nil {
		_ = xml.Unmarshal(body, &document)
	}
	return errorResponse{
		Response: resp,
		code:     cmp.Or(resp.Header.Get("X-Error-Code"), document.Code),
		message:  cmp.Or(resp.Header.Get("X-Error-Message"), document.Error, document.Message, string(body)),
	}
}

// hostOf returns the host of a URL to which a request was redirected, for use in an error.
func (h *hub) hostOf(u *url.URL, req *http.Request) string {
	return h.access.reporter.redactor(req).redact(u.Hostname())
}

// causeOf returns the error that a response stands for.
func (r *hubRepository) causeOf(resp errorResponse) error {
	req := resp.Request
	status := resp.StatusCode
	code := resp.Header.Get("X-Error-Code") // A download server's codes say nothing about the repository.
	anonymous := req.Header.Get("Authorization") == ""
	refused := status >= http.StatusBadRequest && status <= http.StatusNotFound
	switch {
	case code == "EntryNotFound": // even from another host, to which a mirror has redirected
		return origin.ErrNotFound
	case code == "GatedRepo":
		return errGated
	case code == "RevisionNotFound":
		return errNoRevision
	case code == "EgressLimitReached", status == http.StatusPaymentRequired:
		return errAllowance
	case refused && !r.hub.owns(req.URL):
		return fmt.Errorf("%w: the download server %s refuses the address that the Hub gave; "+
			"check the node's proxy and firewall", origin.ErrDenied, r.hub.hostOf(req.URL, req))
	case code == "RepoNotFound", status == http.StatusUnauthorized && anonymous:
		r.reloadCredentials() // the Hub does not admit that a private repository exists
		return errNoRepository
	case status == http.StatusUnauthorized:
		return fmt.Errorf("%w: the Hub rejects the token, which may have expired; %s", origin.ErrDenied, hubLogin)
	case status == http.StatusForbidden:
		return fmt.Errorf("%w: the Hub refuses the request; check on the repository's page that it is "+
			"available, and that the node's token may read it", origin.ErrDenied)
	case status == http.StatusNotFound:
		return errFromProxy // the Hub says what is missing
	}
	return statusError(status, code)
}

// follow is like send, but follows redirects. It passes each to visit, with its target, and returns
// the redirect itself if that returns false. visit may be nil.
func (r *hubRepository) follow(
	ctx context.Context, method, address, byteRange string, visit func(http.Header, *url.URL) bool,
) (*http.Response, error) {
	for range maxRedirects + 1 {
		resp, err := r.send(ctx, method, address, byteRange)
		if err != nil || !isRedirect(resp) {
			return resp, err
		}
		discard(resp.Body)
		target, err := r.hub.redirectTarget(resp.Request.URL, resp)
		if err != nil {
			return nil, err
		}
		if visit != nil && !visit(resp.Header, target) {
			return resp, nil
		}
		address = target.String()
	}
	return nil, malformed("the redirects do not end")
}

func (r *hubRepository) getJSON(ctx context.Context, address string, result any) (http.Header, error) {
	resp, err := r.follow(ctx, http.MethodGet, address, "", nil)
	if err != nil {
		return nil, err
	}
	defer discard(resp.Body)
	if err := json.NewDecoder(resp.Body).Decode(result); err != nil {
		return nil, transportError(err)
	}
	return resp.Header, nil
}

// A hubCommit is a state of a repository. Its time serves as that of all its files, because the Hub
// lists twenty times as slowly when asked for theirs.
type hubCommit struct {
	ID   string    `json:"sha"`
	Time time.Time `json:"lastModified"`
}

// commit returns the commit to which a revision refers at present.
func (r *hubRepository) commit(ctx context.Context, revision string) (hubCommit, error) {
	fetch := func() (c hubCommit, err error) {
		_, err = r.getJSON(ctx, r.api+"/revision/"+url.PathEscape(revision)+"?expand=sha&expand=lastModified", &c)
		switch {
		case errors.Is(err, origin.ErrNotFound):
			return hubCommit{}, errNoRepository
		case err == nil && !validCommit.MatchString(c.ID):
			return hubCommit{}, malformed("the response names no commit")
		}
		return c, err
	}
	if validCommit.MatchString(revision) {
		return r.commits.get(ctx, revision, fetch)
	}
	c, err := fetch()
	if err != nil {
		return hubCommit{}, err
	}
	r.commits.set(c.ID, c)
	return c, nil
}

// A hubFile is the Hub's answer about a path.
type hubFile struct {
	hash    string
	commit  string
	size    int64
	address string // of these bytes, wherever the branch moves; it may expire
}

func fileID(key, hash string) string { return hash + " " + key }

func (r *hubRepository) fileAddress(revision, key string) string {
	return r.resolver + "/" + url.PathEscape(revision) + "/" + escapePath(key)
}

// resolve asks what a revision has at key.
func (r *hubRepository) resolve(ctx context.Context, revision, key string) (hubFile, error) {
	if origin.IsMarker(key) {
		return hubFile{}, origin.ErrNotFound // Git has no empty directories
	}
	// A redirect describes the file to which it leads. That of a large file says all that is needed.
	var f hubFile
	var hash, size string
	note := func(header http.Header) {
		f.commit = cmp.Or(f.commit, header.Get("X-Repo-Commit"))
		hash = cmp.Or(hash, header.Get("X-Linked-Etag"))
		size = cmp.Or(size, header.Get("X-Linked-Size"))
	}
	visit := func(header http.Header, target *url.URL) bool {
		note(header)
		if hash != "" && size != "" {
			f.address = target.String()
		}
		return f.address == ""
	}
	resp, err := r.follow(ctx, http.MethodHead, r.fileAddress(revision, key), "", visit)
	if err != nil {
		return hubFile{}, err
	}
	_ = resp.Body.Close()
	note(resp.Header)
	f.hash = strings.Trim(strings.TrimPrefix(cmp.Or(hash, resp.Header.Get("ETag")), "W/"), `"`)
	f.size, err = strconv.ParseInt(cmp.Or(size, resp.Header.Get("Content-Length")), 10, 64)
	if err != nil || !validHash.MatchString(f.hash) || !validCommit.MatchString(f.commit) {
		return hubFile{}, malformed("the response lacks the file's size, hash or commit")
	}
	switch last := resp.Request.URL; {
	case f.address != "":
	case revision == f.commit && r.hub.owns(last):
		f.address = last.String() // saves the download a redirect, which counts toward the rate limit
	default:
		f.address = r.fileAddress(f.commit, key)
	}
	return f, nil
}

// find returns the file that has a version. Clients supply versions, so it verifies the hash. If the
// commit is gone, as after squashing the history, the branch may still have the same bytes.
func (r *hubRepository) find(ctx context.Context, key, version string) (hubFile, error) {
	hash, commit := layout.SplitVersion(version)
	if !validHash.MatchString(hash) || !validCommit.MatchString(commit) {
		return hubFile{}, origin.ErrChanged
	}
	commit = r.confine(commit)
	return r.files.get(ctx, fileID(key, hash), func() (hubFile, error) {
		f, err := r.resolve(ctx, commit, key)
		if isGone(err) {
			f, err = r.resolve(ctx, r.revision, key)
		}
		if isGone(err) || (err == nil && f.hash != hash) {
			return hubFile{}, fmt.Errorf("%w: the repository no longer has it in commit %s", origin.ErrChanged, commit)
		}
		return f, err
	})
}

// confine returns the commit at which to look for a version that a client has named. A URL that names a
// commit gives access to no other. A branch or tag may have been at any commit before.
func (r *hubRepository) confine(commit string) string {
	if validCommit.MatchString(r.revision) {
		return r.revision
	}
	return commit
}

func isGone(err error) bool {
	return errors.Is(err, errNoRevision) || errors.Is(err, origin.ErrNotFound)
}

func (r *hubRepository) head(ctx context.Context, key, versionID string) (origin.Object, string, error) {
	revision := r.confine(cmp.Or(versionID, r.revision))
	f, err := r.resolve(ctx, revision, key)
	if errors.Is(err, errNoRevision) && revision != r.revision {
		return origin.Object{}, "", origin.ErrNotFound
	}
	if err != nil {
		return origin.Object{}, "", err
	}
	// The probes of an outage come here, and so replace the address of a server that has gone.
	r.files.set(fileID(key, f.hash), f)
	c, err := r.commit(ctx, f.commit)
	return origin.Object{Size: f.size, Version: layout.JoinVersion(f.hash, f.commit), ModTime: c.Time}, "", err
}

func (*hubRepository) keepsVersions(context.Context) (bool, error) { return true, nil }

func (*hubRepository) findVersion(_ context.Context, obj origin.Object) (string, error) {
	if _, commit := layout.SplitVersion(obj.Version); validCommit.MatchString(commit) {
		return commit, nil
	}
	return "", origin.ErrChanged
}

func (r *hubRepository) get(ctx context.Context, wanted origin.Range) (download, error) {
	obj := origin.Object{Version: wanted.Version}
	if wanted.Version == "" {
		var err error
		if obj, _, err = r.head(ctx, wanted.Key, ""); err != nil {
			return download{}, err
		}
	}
	d, err := r.download(ctx, obj, wanted)
	if errors.Is(err, origin.ErrDenied) || isGone(err) { // the address may have expired
		r.files.forget(fileID(wanted.Key, layout.ContentVersion(obj.Version)))
		d, err = r.download(ctx, obj, wanted)
	}
	if isGone(err) {
		return download{}, malformed("the Hub describes the file but does not send it")
	}
	return d, err
}

func (r *hubRepository) download(ctx context.Context, obj origin.Object, wanted origin.Range) (download, error) {
	f, err := r.find(ctx, wanted.Key, obj.Version)
	if err != nil {
		return download{}, err
	}
	if f.size == 0 {
		return download{object: obj, body: http.NoBody}, nil
	}
	if wanted.Offset >= f.size {
		return download{}, errRange
	}
	// Not every download server accepts a range that ends after the file.
	wanted.Length = min(wanted.Length, f.size-wanted.Offset)
	resp, err := r.follow(ctx, http.MethodGet, f.address, rangeHeader(wanted), nil)
	if err != nil {
		return download{}, err
	}
	// The response need not have the hash, so only its size tells it from a proxy's page.
	contentRange := resp.Header.Get("Content-Range")
	whole := contentRange == "" && resp.ContentLength == f.size
	if !whole && !strings.HasSuffix(contentRange, fmt.Sprint("/", f.size)) {
		_ = resp.Body.Close()
		return download{}, malformed("the download does not have the file's size")
	}
	obj.Size = resp.ContentLength
	return download{object: obj, contentRange: contentRange, body: resp.Body}, nil
}

// A hubEntry is a file or directory in a listing.
type hubEntry struct {
	Type string
	Path string
	Size int64
	OID  string
	LFS  struct{ OID string }
}

// list lists the directory that contains the prefix. A token is a commit, a space, and
// the query of a page.
func (r *hubRepository) list(
	ctx context.Context, q origin.Query, token string, _ int,
) ([]origin.Object, string, error) {
	revision, query, _ := strings.Cut(token, " ")
	if token == "" {
		revision = cmp.Or(origin.Snapshot(ctx), r.revision)
		query = "expand=false&recursive=" + strconv.FormatBool(!q.Shallow)
	}
	c, err := r.commit(ctx, revision)
	if err != nil {
		return nil, "", err
	}
	origin.SetSnapshot(ctx, c.ID)
	address := r.api + "/tree/" + c.ID
	dir, _ := path.Split(q.Prefix)
	if dir != "" {
		address += "/" + url.PathEscape(strings.TrimSuffix(dir, "/"))
	}
	var entries []hubEntry
	header, err := r.getJSON(ctx, address+"?"+query, &entries)
	switch {
	case errors.Is(err, origin.ErrNotFound) && dir != "" && token == "":
		return nil, "", nil
	case errors.Is(err, origin.ErrNotFound), err == nil && entries == nil:
		return nil, "", malformed("the response is not a listing")
	case err != nil:
		return nil, "", err
	}
	objects, err := convertHubEntries(entries, q, c)
	if err != nil {
		return nil, "", err
	}
	link := nextLink.FindStringSubmatch(strings.Join(header.Values("Link"), ","))
	if link == nil {
		return objects, "", nil
	}
	// A mirror may link to the Hub itself, so only the query of the next page is used.
	_, nextQuery, _ := strings.Cut(link[1], "?")
	if nextQuery == "" {
		return nil, "", malformed("the listing has an invalid link to its next page")
	}
	return objects, c.ID + " " + nextQuery, nil
}

func convertHubEntries(entries []hubEntry, q origin.Query, c hubCommit) ([]origin.Object, error) {
	var objects []origin.Object
	for _, e := range entries {
		hash := cmp.Or(e.LFS.OID, e.OID)
		switch {
		case e.Path == "":
			return nil, malformed("the listing has an entry without a path")
		case !strings.HasPrefix(e.Path, q.Prefix):
		case e.Type == "directory" && q.Shallow:
			objects = append(objects, origin.Object{Key: e.Path + "/", IsDir: true})
		case e.Type == "directory":
		case strings.HasPrefix(hash, "*"): // anyone may list a gated repository, but not see its hashes
			return nil, errGated
		case !validHash.MatchString(hash):
			return nil, malformed("the listing has a file without a hash")
		default:
			version := layout.JoinVersion(hash, c.ID)
			objects = append(objects, origin.Object{Key: e.Path, Size: e.Size, Version: version, ModTime: c.Time})
		}
	}
	return objects, nil
}

// A memo remembers the most recently used of some values that are costly to load. It is safe for
// concurrent use.
type memo[V any] struct {
	entries *lru.Cache[string, *memoEntry[V]]
}

func newMemo[V any]() memo[V] {
	entries, _ := lru.New[string, *memoEntry[V]](maxRemembered) // the size is positive
	return memo[V]{entries}
}

type memoEntry[V any] struct {
	turn   chan struct{} // a lock on the other fields, for which a caller can stop waiting
	loaded bool
	value  V
}

// get returns the value of a key. Callers take turns to load it until one succeeds.
func (m memo[V]) get(ctx context.Context, key string, load func() (V, error)) (value V, err error) {
	e := m.entry(key)
	select {
	case e.turn <- struct{}{}:
	case <-ctx.Done():
		return value, ctx.Err()
	}
	defer func() { <-e.turn }()
	if !e.loaded {
		e.value, err = load()
		e.loaded = err == nil
	}
	return e.value, err
}

// set replaces the value of a key. It does not wait for a load.
func (m memo[V]) set(key string, value V) {
	m.entries.Add(key, &memoEntry[V]{turn: make(chan struct{}, 1), loaded: true, value: value})
}

// entry returns the entry of a key, which it creates if necessary. Concurrent callers get the same
// one.
func (m memo[V]) entry(key string) *memoEntry[V] {
	if e, ok := m.entries.Get(key); ok {
		return e
	}
	created := &memoEntry[V]{turn: make(chan struct{}, 1)}
	if e, ok, _ := m.entries.PeekOrAdd(key, created); ok {
		return e
	}
	return created
}

func (m memo[V]) forget(key string) { m.entries.Remove(key) }
