package cloud

import (
	"cmp"
	"context"
	"encoding/xml"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/sas"
	"golang.org/x/oauth2"
	"golang.org/x/sync/singleflight"

	"github.com/kvd-io/kvd/storage/origin"
)

// This is the driver for Azure Blob Storage. Microsoft's SDK provides the tokens and signatures,
// and the driver makes the requests itself. See docs/adr/0045-hub-and-azure.md.

const (
	// azureVersion is the first version of the REST API in which a listing can start at a key.
	azureVersion = "2026-02-06"
	azureScope   = "https://storage.azure.com/.default"
	// signatureLifetime is as long as Azure's tolerance for a wrong clock.
	signatureLifetime = 15 * time.Minute
	// azureTokenTimeout allows for starting the Azure CLI.
	azureTokenTimeout = 30 * time.Second
)

var validAccount = regexp.MustCompile(`^[a-z0-9]{3,24}$`)

var errNoAzureCredentials = fmt.Errorf("%w: failed to obtain credentials; give the node a managed identity, run "+
	"az login there, set AZURE_STORAGE_CONNECTION_STRING, or add ?anonymous=true to the URL of a public container",
	origin.ErrDenied)

// newAzureStore also accepts Hadoop's spelling, CONTAINER@ACCOUNT.dfs.core.windows.net/PREFIX.
func newAzureStore(name string, u *url.URL) (origin.Store, error) {
	if u.User == nil {
		return bucketStore(newAzure)(name, u)
	}
	account, domain, _ := strings.Cut(u.Host, ".")
	service, suffix, _ := strings.Cut(domain, ".")
	query := u.Query()
	if (service != "blob" && service != "dfs") || query.Has("account_name") {
		return origin.Store{}, errors.New("invalid URL; use az://CONTAINER/PREFIX?account_name=ACCOUNT or " +
			"abfs://CONTAINER@ACCOUNT.dfs.core.windows.net/PREFIX")
	}
	query.Set("account_name", account)
	if suffix != "core.windows.net" && !query.Has("endpoint") {
		query.Set("endpoint", "https://"+account+".blob."+suffix)
	}
	plain := &url.URL{Scheme: u.Scheme, Host: u.User.Username(), Path: u.Path, RawQuery: query.Encode()}
	return bucketStore(newAzure)(name, plain)
}

// azureSettings describe a storage account. Any field may be empty.
type azureSettings struct {
	account   string
	endpoint  string
	key       string
	signature string // a shared access signature
}

// azureEnvironment reads the variables of fsspec and of the Azure CLI.
func azureEnvironment() azureSettings {
	if text := os.Getenv("AZURE_STORAGE_CONNECTION_STRING"); text != "" {
		return parseConnectionString(text)
	}
	return azureSettings{
		account:   cmp.Or(os.Getenv("AZURE_STORAGE_ACCOUNT_NAME"), os.Getenv("AZURE_STORAGE_ACCOUNT")),
		key:       cmp.Or(os.Getenv("AZURE_STORAGE_ACCOUNT_KEY"), os.Getenv("AZURE_STORAGE_KEY")),
		signature: os.Getenv("AZURE_STORAGE_SAS_TOKEN"),
	}
}

func parseConnectionString(text string) azureSettings {
	fields := map[string]string{}
	for field := range strings.SplitSeq(text, ";") {
		name, value, _ := strings.Cut(strings.TrimSpace(field), "=")
		fields[strings.ToLower(name)] = value
	}
	s := azureSettings{
		account:   fields["accountname"],
		endpoint:  fields["blobendpoint"],
		key:       fields["accountkey"],
		signature: fields["sharedaccesssignature"],
	}
	if u, err := url.Parse(s.endpoint); err == nil && s.account == "" {
		s.account, _, _ = strings.Cut(u.Hostname(), ".")
	}
	if suffix := fields["endpointsuffix"]; suffix != "" && s.endpoint == "" {
		s.endpoint = cmp.Or(fields["defaultendpointsprotocol"], "https") + "://" + s.account + ".blob." + suffix
	}
	return s
}

func newAzure(query url.Values) (func(container string) api, error) {
	if err := checkParameters(query, "account_name", "endpoint", "anonymous"); err != nil {
		return nil, err
	}
	anonymous, err := boolParameter(query, "anonymous", false)
	if err != nil {
		return nil, err
	}
	s := azureEnvironment()
	account := cmp.Or(query.Get("account_name"), s.account)
	if s.account != "" && s.account != account {
		s = azureSettings{} // another account's endpoint has other data, and its secrets must stay there
	}
	s.account = account
	if !validAccount.MatchString(s.account) {
		return nil, errors.New("no valid storage account is named; add ?account_name=ACCOUNT to the URL, or set " +
			"AZURE_STORAGE_ACCOUNT_NAME or AZURE_STORAGE_CONNECTION_STRING")
	}
	usual := "https://" + s.account + ".blob.core.windows.net"
	endpoint, err := parseEndpoint(cmp.Or(query.Get("endpoint"), s.endpoint, usual))
	if err != nil {
		return nil, err
	}
	var credential azureCredential = azureSignature(nil)
	if !anonymous {
		if credential, err = s.credential(endpoint); err != nil {
			return nil, err
		}
	}
	return func(container string) api {
		return &azureContainer{
			address:    endpoint.String() + "/" + container,
			credential: credential,
			http:       newHTTPClient(http.DefaultTransport.(*http.Transport).Clone()),
		}
	}, nil
}

func (s azureSettings) credential(endpoint *url.URL) (azureCredential, error) {
	switch {
	case s.key != "":
		key, err := blob.NewSharedKeyCredential(s.account, s.key)
		if err != nil {
			return nil, errors.New("the account key in the environment is not Base64; copy it again")
		}
		return azureKey{key}, nil
	case s.signature != "":
		signature, err := url.ParseQuery(strings.TrimPrefix(s.signature, "?"))
		if err != nil || !signature.Has("sig") {
			return nil, errors.New("the shared access signature in the environment is incomplete; copy it again")
		}
		return azureSignature(signature), nil
	case endpoint.Scheme != "https":
		return nil, errors.New("a token must not be sent without TLS; use an https:// endpoint, an account key or " +
			"?anonymous=true")
	}
	return &azureIdentity{tokens: reloadable[oauth2.TokenSource]{load: loadAzureTokens}}, nil
}

// An azureCredential is shared by the origins of a store.
type azureCredential interface {
	// authorize adds to the header or the query of a request.
	authorize(ctx context.Context, header http.Header, query url.Values) error
	reload()
}

// An azureSignature is a shared access signature, or empty for anonymous access.
type azureSignature url.Values

func (azureSignature) reload() {}

func (s azureSignature) authorize(_ context.Context, _ http.Header, query url.Values) error {
	maps.Copy(query, s)
	return nil
}

// An azureKey gives each request a signature that allows only reading and listing.
type azureKey struct{ key *blob.SharedKeyCredential }

func (azureKey) reload() {}

func (k azureKey) authorize(ctx context.Context, header http.Header, query url.Values) error {
	now := time.Now().UTC()
	signed, err := sas.AccountSignatureValues{
		Version:       azureVersion,
		StartTime:     now.Add(-signatureLifetime), // an account's expiration policy requires one
		ExpiryTime:    now.Add(signatureLifetime),
		Permissions:   "rl",
		ResourceTypes: "co",
	}.SignWithSharedKey(k.key)
	if err != nil {
		return errNoAzureCredentials
	}
	signature, _ := url.ParseQuery(signed.Encode()) // Encode's result is valid
	return azureSignature(signature).authorize(ctx, header, query)
}

// An azureIdentity gets tokens from DefaultAzureCredential.
type azureIdentity struct {
	tokens  reloadable[oauth2.TokenSource]
	renewal singleflight.Group
}

func (i *azureIdentity) reload() { i.tokens.reload() }

func (i *azureIdentity) authorize(ctx context.Context, header http.Header, _ url.Values) error {
	// A slow renewal outlasts the request that began it, so that a later one can use its token.
	select {
	case result := <-i.renewal.DoChan("", i.token):
		if result.Err != nil {
			return result.Err
		}
		header.Set("Authorization", "Bearer "+result.Val.(*oauth2.Token).AccessToken)
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (i *azureIdentity) token() (any, error) {
	var token *oauth2.Token
	source, err := i.tokens.get()
	if err == nil {
		token, err = source.Token()
	}
	err = i.tokens.outcome(err)
	if errors.Is(err, errNoCredentials) {
		return nil, errNoAzureCredentials
	}
	return token, err
}

// loadAzureTokens adds a cache, which the SDK has for some sources only.
func loadAzureTokens() (oauth2.TokenSource, error) {
	chain, err := azidentity.NewDefaultAzureCredential(nil)
	if err != nil {
		return nil, err
	}
	return oauth2.ReuseTokenSourceWithExpiry(nil, azureTokenSource{chain}, time.Minute), nil
}

type azureTokenSource struct {
	chain *azidentity.DefaultAzureCredential
}

func (s azureTokenSource) Token() (*oauth2.Token, error) {
	ctx, cancel := context.WithTimeout(context.Background(), azureTokenTimeout)
	defer cancel()
	token, err := s.chain.GetToken(ctx, policy.TokenRequestOptions{Scopes: []string{azureScope}})
	return &oauth2.Token{AccessToken: token.Token, Expiry: token.ExpiresOn}, err
}

// azureContainer uses the REST API, and its versions are ETags. See
// https://learn.microsoft.com/rest/api/storageservices/blob-service-rest-api.
type azureContainer struct {
	address    string
	credential azureCredential
	http       httpClient
	// hierarchical means that a listing has shown the account to be a Data Lake, which has directories.
	hierarchical atomic.Bool
}

func (c *azureContainer) close()             { c.http.close() }
func (c *azureContainer) reloadCredentials() { c.credential.reload() }

// unsorted is true of a Data Lake, which sorts the slash before all other characters.
func (c *azureContainer) unsorted() bool { return c.hierarchical.Load() }

// do requests the blob at key or, if key is empty, the container. The caller closes the body.
func (c *azureContainer) do(
	ctx context.Context, method, key string, query url.Values, header http.Header,
) (*http.Response, error) {
	header.Set("X-Ms-Version", azureVersion)
	if err := c.credential.authorize(ctx, header, query); err != nil {
		return nil, err
	}
	address := c.address
	if key != "" {
		address += "/" + escapePath(key)
	}
	address += "?" + strings.ReplaceAll(query.Encode(), "+", "%20")
	req, err := http.NewRequestWithContext(ctx, method, address, nil)
	if err != nil {
		return nil, transportError(err)
	}
	req.Header = header
	resp, err := c.http.Do(req)
	if err != nil {
		return nil, transportError(err)
	}
	if resp.StatusCode >= http.StatusMultipleChoices {
		discard(resp.Body)
		return nil, azureError(resp.StatusCode, resp.Header.Get("X-Ms-Error-Code"))
	}
	return resp, nil
}

func azureError(status int, code string) error {
	response := describeStatus(status, code)
	switch code {
	case "ContainerNotFound", "FilesystemNotFound":
		return fmt.Errorf("%w: the container does not exist; check its spelling and the account",
			origin.ErrMisconfigured)
	case "BlobArchived", "BlobBeingRehydrated":
		return fmt.Errorf("%w (%s): rehydrate the blob to an online tier, and wait for that to finish",
			origin.ErrArchived, response)
	case "AuthorizationPermissionMismatch":
		return fmt.Errorf("%w (%s): give the node's identity the role Storage Blob Data Reader, or its signature the "+
			"permissions to read and list", origin.ErrDenied, response)
	case "AuthorizationFailure", "AuthorizationSourceIPMismatch":
		return fmt.Errorf("%w (%s): check that the account's network rules, and any signature, allow the node's address",
			origin.ErrDenied, response)
	case "AuthenticationFailed":
		return fmt.Errorf("%w (%s): check that the key or signature is this account's and has not expired, and "+
			"check the node's clock", origin.ErrDenied, response)
	case "KeyBasedAuthenticationNotPermitted":
		return fmt.Errorf("%w (%s): the account accepts only identities; remove its key or signature from the "+
			"node's environment", origin.ErrDenied, response)
	case "BlobUsesCustomerSpecifiedEncryption":
		return fmt.Errorf("%w (%s): the blob is encrypted with a customer-provided key, which kvd does not support; "+
			"copy it without one", origin.ErrMisconfigured, response)
	case "PublicAccessNotPermitted", "ResourceNotFound": // a private container hides from anonymous requests
		return fmt.Errorf("%w (%s): the container is not public; give the node credentials", origin.ErrDenied, response)
	}
	return statusError(status, code)
}

func versionQuery(id string) url.Values {
	if id == "" {
		return url.Values{}
	}
	return url.Values{"versionid": {id}}
}

// describeBlob converts the header of a response. A Data Lake, and tools that imitate one, keep an
// empty blob under the name of each directory. It is no object, or it would hide the directory.
func describeBlob(resp *http.Response) (origin.Object, error) {
	a := headerAttributes(resp.Header, "X-Ms-Meta-")
	if strings.EqualFold(a.Metadata["hdi_isfolder"], "true") {
		return origin.Object{}, origin.ErrNotFound
	}
	modTime, _ := http.ParseTime(resp.Header.Get("Last-Modified")) // it is optional
	return origin.Object{
		Size:       resp.ContentLength,
		Version:    strings.Trim(resp.Header.Get("ETag"), `"`),
		ModTime:    modTime,
		Attributes: encodeAttributes(a),
	}, nil
}

func (c *azureContainer) head(ctx context.Context, key string) (origin.Object, string, error) {
	obj, err := c.headVersion(ctx, key, "")
	return obj, "", err
}

func (c *azureContainer) headVersion(ctx context.Context, key, id string) (origin.Object, error) {
	resp, err := c.do(ctx, http.MethodHead, key, versionQuery(id), http.Header{})
	if err != nil {
		return origin.Object{}, err
	}
	defer resp.Body.Close()
	return describeBlob(resp)
}

func (c *azureContainer) get(ctx context.Context, r origin.Range) (download, error) {
	header := http.Header{"Range": {rangeHeader(r)}}
	if r.Version != "" {
		if !isPrintable(r.Version) {
			return download{}, origin.ErrChanged // the requested version is not an ETag
		}
		header.Set("If-Match", `"`+r.Version+`"`)
	}
	resp, err := c.do(ctx, http.MethodGet, r.Key, versionQuery(r.VersionID), header)
	if err != nil {
		return download{}, err
	}
	obj, err := describeBlob(resp)
	if err != nil {
		resp.Body.Close()
		return download{}, err
	}
	return download{object: obj, contentRange: resp.Header.Get("Content-Range"), body: resp.Body}, nil
}

// An azureName is escaped if it has characters that XML cannot hold.
type azureName struct {
	Text    string `xml:",chardata"`
	Encoded bool   `xml:",attr"`
}

// String returns the name, or "" if it is malformed.
func (n azureName) String() string {
	if !n.Encoded {
		return n.Text
	}
	name, _ := url.PathUnescape(n.Text)
	return name
}

type azureBlob struct {
	Name         azureName
	VersionID    string `xml:"VersionId"`
	ETag         string `xml:"Properties>Etag"`
	Size         *int64 `xml:"Properties>Content-Length"`
	Modified     string `xml:"Properties>Last-Modified"`
	ResourceType string `xml:"Properties>ResourceType"` // only in a Data Lake
	IsFolder     string `xml:"Metadata>hdi_isfolder"`
	IsFolderToo  string `xml:"Metadata>Hdi_isfolder"` // as tools in Go spell it
}

func (b azureBlob) isDirectory() bool {
	return b.ResourceType == "directory" || strings.EqualFold(cmp.Or(b.IsFolder, b.IsFolderToo), "true")
}

func (b azureBlob) convert() origin.Object {
	modTime, _ := http.ParseTime(b.Modified) // it is optional
	return origin.Object{
		Key:     b.Name.String(),
		Size:    sizeOf(b.Size),
		Version: strings.Trim(b.ETag, `"`),
		ModTime: modTime,
	}
}

type azureListing struct {
	XMLName    xml.Name    `xml:"EnumerationResults"`
	Blobs      []azureBlob `xml:"Blobs>Blob"`
	Prefixes   []azureBlob `xml:"Blobs>BlobPrefix"`
	NextMarker string
}

// listBlobs returns the page that starts at marker, which is empty for the first.
func (c *azureContainer) listBlobs(
	ctx context.Context, query url.Values, marker string, limit int,
) (azureListing, error) {
	query.Set("restype", "container")
	query.Set("comp", "list")
	query.Set("maxresults", strconv.Itoa(limit))
	query.Set("marker", marker)
	maps.DeleteFunc(query, func(_ string, values []string) bool { return values[0] == "" })
	resp, err := c.do(ctx, http.MethodGet, "", query, http.Header{})
	if err != nil {
		return azureListing{}, err
	}
	defer discard(resp.Body)
	var page azureListing
	if err := xml.NewDecoder(resp.Body).Decode(&page); err != nil {
		return azureListing{}, transportError(err)
	}
	typed := func(b azureBlob) bool { return b.ResourceType != "" }
	if slices.ContainsFunc(page.Blobs, typed) || slices.ContainsFunc(page.Prefixes, typed) {
		c.hierarchical.Store(true)
	}
	return page, nil
}

func (c *azureContainer) list(
	ctx context.Context, q origin.Query, token string, limit int,
) ([]origin.Object, string, error) {
	query := url.Values{"prefix": {q.Prefix}, "include": {"metadata"}}
	if q.Shallow {
		query.Set("delimiter", "/")
	}
	if q.After > q.Prefix {
		query.Set("startFrom", q.After)
	}
	page, err := c.listBlobs(ctx, query, token, limit)
	if err != nil {
		return nil, "", err
	}
	var objects []origin.Object
	for _, b := range page.Blobs {
		if !b.isDirectory() {
			objects = append(objects, b.convert())
		}
	}
	for _, prefix := range page.Prefixes {
		objects = append(objects, origin.Object{Key: prefix.Name.String(), IsDir: true})
	}
	return objects, page.NextMarker, nil
}

// keepsVersions looks for blobs with version IDs, because only Azure's management API has the setting.
func (c *azureContainer) keepsVersions(ctx context.Context) (bool, error) {
	page, err := c.listBlobs(ctx, url.Values{}, "", listPageSize)
	return slices.ContainsFunc(page.Blobs, func(b azureBlob) bool { return b.VersionID != "" }), err
}

func (c *azureContainer) findVersion(ctx context.Context, obj origin.Object) (string, error) {
	if c.hierarchical.Load() {
		return "", origin.ErrChanged // a Data Lake has no versions
	}
	for at := (cursor{}); ; {
		query := url.Values{"prefix": {obj.Key}, "include": {"versions"}}
		page, err := c.listBlobs(ctx, query, at.token, versionPageSize)
		if err != nil {
			return "", err
		}
		for _, b := range page.Blobs {
			found := b.convert()
			if found.Key != obj.Key {
				return "", origin.ErrChanged
			}
			if found.Version == obj.Version && found.Size == obj.Size && b.VersionID != "" {
				return b.VersionID, nil
			}
		}
		if page.NextMarker == "" {
			return "", origin.ErrChanged
		}
		if at, err = at.advance(page.NextMarker); err != nil {
			return "", err
		}
	}
}
