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
	"path"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"
	"golang.org/x/oauth2"

	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/storeenv"
	"github.com/kvd-io/kvd/origin"
)

// This is the driver for Azure Blob Storage. Microsoft's SDK makes the requests, over the origin's
// own connections and without retrying them. See docs/design/origins.md.

const (
	azureScope = "https://storage.azure.com/.default"
	// azureTokenTimeout allows for starting the Azure CLI.
	azureTokenTimeout = 30 * time.Second
)

var validAccount = regexp.MustCompile(`^[a-z0-9]{3,24}$`)

// normalizeAzure converts Hadoop's spelling, CONTAINER@ACCOUNT.dfs.core.windows.net/PREFIX.
func normalizeAzure(u objecturl.URL, query url.Values) (objecturl.URL, url.Values, error) {
	authority, prefix, _ := strings.Cut(u.Path, "/")
	container, host, hasHost := strings.Cut(authority, "@")
	if !hasHost {
		return u, query, nil
	}
	account, domain, _ := strings.Cut(host, ".")
	service, suffix, _ := strings.Cut(domain, ".")
	if (service != "blob" && service != "dfs") || query.Has("account_name") {
		return u, nil, errors.New("invalid URL; use az://CONTAINER/PREFIX?account_name=ACCOUNT or " +
			"abfs://CONTAINER@ACCOUNT.dfs.core.windows.net/PREFIX")
	}
	query.Set("account_name", account)
	if suffix != "core.windows.net" && !query.Has("endpoint") {
		query.Set("endpoint", "https://"+account+".blob."+suffix)
	}
	u.Path = path.Join(container, prefix)
	return u, query, nil
}

// azureSettings describe a storage account.
type azureSettings storeenv.AzureAccount

func resolveAzure(query url.Values) (Settings, CredentialSource, error) {
	if err := checkFileSizes("AZURE_CLIENT_CERTIFICATE_PATH", "AZURE_FEDERATED_TOKEN_FILE"); err != nil {
		return Settings{}, nil, err
	}
	s := azureSettings(storeenv.Env(os.Getenv).Azure())
	account := cmp.Or(query.Get("account_name"), s.Account)
	if s.Account != "" && s.Account != account {
		s = azureSettings{} // another account's endpoint has other data, and its secrets must stay there
	}
	s.Account = account
	endpoint := cmp.Or(query.Get("endpoint"), storeenv.AzureAccount(s).URL())
	return Settings{Endpoint: endpoint, Azure: s}, newOAuthTokens(loadAzureTokens), nil
}

func newAzure(query url.Values, a Access) (func(name string) api, error) {
	if err := checkParameters(query, "account_name", "endpoint", "anonymous"); err != nil {
		return nil, err
	}
	anonymous, err := boolParameter(query, "anonymous", false)
	if err != nil {
		return nil, err
	}
	if !validAccount.MatchString(a.Azure.Account) {
		return nil, errors.New("no valid storage account is named; add ?account_name=ACCOUNT to the URL, or set " +
			"AZURE_STORAGE_ACCOUNT_NAME or AZURE_STORAGE_CONNECTION_STRING")
	}
	endpoint, err := parseEndpoint(a.Endpoint)
	if err != nil {
		return nil, err
	}
	var credential azureCredential = azureSignature(nil)
	if !anonymous {
		if credential, err = a.Azure.credential(endpoint, a.Credentials); err != nil {
			return nil, err
		}
	}
	return func(name string) api {
		return &azureContainer{
			address:    endpoint.String() + "/" + name,
			credential: credential,
			http:       a.newHTTPClient(),
		}
	}, nil
}

func (s azureSettings) credential(endpoint *url.URL, tokens CredentialSource) (azureCredential, error) {
	switch {
	case s.Key != "":
		key, err := container.NewSharedKeyCredential(s.Account, s.Key)
		if err != nil {
			return nil, errors.New("the account key in the environment is not Base64; copy it again")
		}
		return azureKey{key}, nil
	case s.Signature != "":
		signature, err := url.ParseQuery(strings.TrimPrefix(s.Signature, "?"))
		if err != nil || !signature.Has("sig") {
			return nil, errors.New("the shared access signature in the environment is incomplete; copy it again")
		}
		return azureSignature(signature), nil
	case endpoint.Scheme != "https":
		return nil, errors.New("a token must not be sent without TLS; use an https:// endpoint, an account key or " +
			"?anonymous=true")
	}
	return &azureIdentity{tokens}, nil
}

// An azureCredential is shared by the origins of a store.
type azureCredential interface {
	// newClient returns a client that authorizes its requests. It may modify the arguments.
	newClient(address string, query url.Values, options *container.ClientOptions) (*container.Client, error)
	reload()
}

// An azureSignature is a shared access signature, or empty for anonymous access.
type azureSignature url.Values

func (azureSignature) reload() {}

func (s azureSignature) newClient(
	address string, query url.Values, options *container.ClientOptions,
) (*container.Client, error) {
	maps.Copy(query, s)
	return container.NewClientWithNoCredential(address+"?"+query.Encode(), options)
}

// An azureKey is the key of an account.
type azureKey struct {
	key *container.SharedKeyCredential
}

func (azureKey) reload() {}

func (k azureKey) newClient(
	address string, query url.Values, options *container.ClientOptions,
) (*container.Client, error) {
	return container.NewClientWithSharedKeyCredential(address+"?"+query.Encode(), k.key, options)
}

// An azureIdentity gets tokens from DefaultAzureCredential.
type azureIdentity struct {
	tokens CredentialSource
}

func (i *azureIdentity) reload() { i.tokens.Reload() }

// newClient does not use the SDK's policy for tokens, which repeats a request that is challenged.
func (i *azureIdentity) newClient(
	address string, query url.Values, options *container.ClientOptions,
) (*container.Client, error) {
	options.PerCallPolicies = []policy.Policy{i}
	return container.NewClientWithNoCredential(address+"?"+query.Encode(), options)
}

// Do implements policy.Policy. It adds a token to the request.
func (i *azureIdentity) Do(req *policy.Request) (*http.Response, error) {
	credentials, err := obtain(req.Raw().Context(), i.tokens, errNoAzureCredentials)
	if err != nil {
		return nil, err
	}
	req.Raw().Header.Set("Authorization", "Bearer "+credentials.Token)
	return req.Next()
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

// An azureContainer is the api of one container. Its versions are ETags.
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

// client returns a client that adds a query to each of its requests. A client has no state, such as
// connections or tokens, so each request creates its own.
func (c *azureContainer) client(query url.Values) (*container.Client, error) {
	options := &container.ClientOptions{}
	options.Transport = azureTransport{c.http}
	options.Retry.MaxRetries = -1 // the origin retries
	client, err := c.credential.newClient(c.address, query, options)
	return client, convertAzureError(err)
}

// blobClient returns the client of a blob's version, or of the current one if versionID is empty.
// It avoids the SDK's WithVersionID, which does not escape the ID.
func (c *azureContainer) blobClient(key, versionID string) (*blob.Client, error) {
	query := url.Values{}
	if versionID != "" {
		query.Set("versionid", versionID)
	}
	client, err := c.client(query)
	if err != nil {
		return nil, err
	}
	return client.NewBlobClient(key), nil
}

// An azureTransport converts error responses itself, because the SDK would lose the status if it failed
// to read the body.
type azureTransport struct{ http httpClient }

// A convertedError carries the error of an azureTransport through the SDK.
type convertedError struct{ error }

// Do implements policy.Transporter.
func (t azureTransport) Do(req *http.Request) (*http.Response, error) {
	resp, err := t.http.Do(req)
	if err != nil || resp.StatusCode < http.StatusMultipleChoices {
		return resp, err
	}
	defer discard(resp.Body)
	var document struct{ Message, AuthenticationErrorDetail string }
	_ = xml.NewDecoder(resp.Body).Decode(&document) // the header is enough
	failure := errorResponse{
		Response: resp,
		code:     resp.Header.Get("X-Ms-Error-Code"),
		message:  strings.TrimSpace(document.Message + " " + document.AuthenticationErrorDetail),
	}
	return nil, convertedError{t.http.report(failure, azureError(resp.StatusCode, failure.code))}
}

// convertAzureError converts an error of the SDK, which may be nil.
func convertAzureError(err error) error {
	if converted, ok := errors.AsType[convertedError](err); ok {
		return converted.error
	}
	if success, ok := errors.AsType[*azcore.ResponseError](err); ok { // but not the one that the SDK expects
		return fmt.Errorf("HTTP %d: %w", success.StatusCode, statusError(success.StatusCode, ""))
	}
	switch {
	case err == nil, origin.IsFault(err):
		return err
	case err == context.Canceled, err == context.DeadlineExceeded:
		// Once the context is done, the SDK returns its error in place of the transport's.
		return transportError(&url.Error{Err: err})
	}
	return transportError(err)
}

func azureError(status int, code string) error {
	switch code {
	case "ContainerNotFound", "FilesystemNotFound":
		return explain(errMissing, "the container does not exist; check its spelling and the account")
	case "BlobArchived", "BlobBeingRehydrated":
		return fmt.Errorf("%w: rehydrate the blob to an online tier, and wait for that to finish",
			origin.ErrArchived)
	case "AuthorizationPermissionMismatch":
		return fmt.Errorf("%w: give the node's identity the role Storage Blob Data Reader, or its signature the "+
			"permissions to read and list", origin.ErrDenied)
	case "AuthorizationFailure", "AuthorizationSourceIPMismatch":
		return fmt.Errorf("%w: check that the account's network rules, and any signature, allow the node's address",
			origin.ErrDenied)
	case "AuthenticationFailed":
		return fmt.Errorf("%w: check that the key or signature is this account's and has not expired, and "+
			"check the node's clock", errBadSignature)
	case "InvalidAuthenticationInfo", "ExpiredAuthenticationToken":
		return errRejectedCredentials
	case "KeyBasedAuthenticationNotPermitted":
		return fmt.Errorf("%w: the account accepts only identities; remove its key or signature from the "+
			"node's environment", origin.ErrDenied)
	case "BlobUsesCustomerSpecifiedEncryption":
		return fmt.Errorf("%w: the blob is encrypted with a customer-provided key, which kvd does not support; "+
			"copy it without one", origin.ErrMisconfigured)
	case "PublicAccessNotPermitted", "ResourceNotFound": // a private container hides from anonymous requests
		return fmt.Errorf("%w: the container is not public; give the node credentials", origin.ErrDenied)
	}
	if status == http.StatusNotFound && code == "" {
		return errFromProxy
	}
	return statusError(status, code)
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

func (c *azureContainer) head(ctx context.Context, key, id string) (origin.Object, string, error) {
	client, err := c.blobClient(key, id)
	if err != nil {
		return origin.Object{}, "", err
	}
	var resp *http.Response
	_, err = client.GetProperties(policy.WithCaptureResponse(ctx, &resp), nil)
	err = convertAzureError(err)
	if isRefusal(err) {
		err = explainRefusal(ctx, c, key, id, err)
	}
	if err != nil {
		return origin.Object{}, "", err
	}
	obj, err := describeBlob(resp)
	return obj, "", err
}

func (c *azureContainer) get(ctx context.Context, r origin.Range) (download, error) {
	var conditions blob.ModifiedAccessConditions
	if r.Version != "" {
		if !isPrintable(r.Version) {
			return download{}, origin.ErrChanged // the requested version is not an ETag
		}
		conditions.IfMatch = new(azcore.ETag(`"` + r.Version + `"`))
	}
	client, err := c.blobClient(r.Key, r.VersionID)
	if err != nil {
		return download{}, err
	}
	var resp *http.Response
	_, err = client.DownloadStream(policy.WithCaptureResponse(ctx, &resp), &blob.DownloadStreamOptions{
		Range:            blob.HTTPRange{Offset: r.Offset, Count: r.Length},
		AccessConditions: &blob.AccessConditions{ModifiedAccessConditions: &conditions},
	})
	if err != nil {
		if resp != nil {
			_ = resp.Body.Close() // the SDK leaves it open if a header is malformed
		}
		return download{}, convertAzureError(err)
	}
	obj, err := describeBlob(resp)
	if err != nil {
		_ = resp.Body.Close()
		return download{}, err
	}
	return download{object: obj, contentRange: resp.Header.Get("Content-Range"), body: resp.Body}, nil
}

// valueOf returns the value of one of the SDK's optional fields, or zero if it is absent.
func valueOf[T any](field *T) (value T) {
	if field != nil {
		value = *field
	}
	return value
}

// resourceType returns "file" or "directory" in a Data Lake, and "" in other accounts.
func resourceType(p *container.BlobProperties) string {
	return valueOf(valueOf(p).ResourceType)
}

func isDirectoryBlob(b *container.BlobItem) bool {
	return resourceType(b.Properties) == "directory" || strings.EqualFold(valueOf(b.Metadata["hdi_isfolder"]), "true")
}

func convertBlob(b *container.BlobItem) origin.Object {
	properties := valueOf(b.Properties)
	return origin.Object{
		Key:     valueOf(b.Name),
		Size:    sizeOf(properties.ContentLength),
		Version: strings.Trim(string(valueOf(properties.ETag)), `"`),
		ModTime: valueOf(properties.LastModified).UTC(),
	}
}

// An azurePage is a page of a listing.
type azurePage struct {
	blobs    []*container.BlobItem
	prefixes []*container.BlobPrefix
	next     string // the marker of the next page, or empty
}

// isDataLake reports whether the page shows that the account is a Data Lake.
func (p azurePage) isDataLake() bool {
	typedBlob := func(b *container.BlobItem) bool { return resourceType(b.Properties) != "" }
	typedPrefix := func(b *container.BlobPrefix) bool { return resourceType(b.Properties) != "" }
	return slices.ContainsFunc(p.blobs, typedBlob) || slices.ContainsFunc(p.prefixes, typedPrefix)
}

// listBlobs returns the page that starts at marker, which is empty for the first. The page may
// include the key q.After.
func (c *azureContainer) listBlobs(
	ctx context.Context, q origin.Query, include container.ListBlobsInclude, marker string, limit int,
) (azurePage, error) {
	query := url.Values{}
	if q.After > q.Prefix {
		query.Set("startFrom", q.After) // version 1.8.0 of the SDK ignores its option StartFrom
	}
	client, err := c.client(query)
	if err != nil {
		return azurePage{}, err
	}
	options := container.ListBlobsFlatOptions{
		Prefix:     optional(q.Prefix),
		Include:    include,
		Marker:     optional(marker),
		MaxResults: new(int32(limit)),
	}
	listPage := listFlat
	if q.Shallow {
		listPage = listHierarchy
	}
	page, err := listPage(ctx, client, options)
	if page.isDataLake() {
		c.hierarchical.Store(true)
	}
	return page, err
}

// errNoListing keeps a proxy's page, which the SDK decodes without an error, from passing for an
// empty container.
var errNoListing = malformed("the response is malformed")

func listFlat(ctx context.Context, client *container.Client, o container.ListBlobsFlatOptions) (azurePage, error) {
	resp, err := client.NewListBlobsFlatPager(&o).NextPage(ctx)
	if err != nil {
		return azurePage{}, convertAzureError(err)
	}
	if resp.Segment == nil {
		return azurePage{}, errNoListing
	}
	return azurePage{blobs: resp.Segment.BlobItems, next: valueOf(resp.NextMarker)}, nil
}

func listHierarchy(ctx context.Context, client *container.Client, o container.ListBlobsFlatOptions) (azurePage, error) {
	resp, err := client.NewListBlobsHierarchyPager("/", &container.ListBlobsHierarchyOptions{
		Prefix:     o.Prefix,
		Include:    o.Include,
		Marker:     o.Marker,
		MaxResults: o.MaxResults,
	}).NextPage(ctx)
	if err != nil {
		return azurePage{}, convertAzureError(err)
	}
	if resp.Segment == nil {
		return azurePage{}, errNoListing
	}
	segment := resp.Segment
	return azurePage{blobs: segment.BlobItems, prefixes: segment.BlobPrefixes, next: valueOf(resp.NextMarker)}, nil
}

func (c *azureContainer) list(
	ctx context.Context, q origin.Query, token string, limit int,
) ([]origin.Object, string, error) {
	page, err := c.listBlobs(ctx, q, container.ListBlobsInclude{Metadata: true}, token, limit)
	if err != nil {
		return nil, "", err
	}
	var objects []origin.Object
	for _, b := range page.blobs {
		if !isDirectoryBlob(b) {
			objects = append(objects, convertBlob(b))
		}
	}
	for _, prefix := range page.prefixes {
		objects = append(objects, origin.Object{Key: valueOf(prefix.Name), IsDir: true})
	}
	return objects, page.next, nil
}

// keepsVersions looks for blobs with version IDs, because only Azure's management API has the setting.
func (c *azureContainer) keepsVersions(ctx context.Context) (bool, error) {
	page, err := c.listBlobs(ctx, origin.Query{}, container.ListBlobsInclude{}, "", listPageSize)
	return slices.ContainsFunc(page.blobs, func(b *container.BlobItem) bool { return valueOf(b.VersionID) != "" }), err
}

func (c *azureContainer) findVersion(ctx context.Context, obj origin.Object) (string, error) {
	if c.hierarchical.Load() {
		return "", origin.ErrChanged // a Data Lake has no versions
	}
	include := container.ListBlobsInclude{Versions: true}
	for at := (cursor{}); ; {
		page, err := c.listBlobs(ctx, origin.Query{Prefix: obj.Key}, include, at.token, versionPageSize)
		if err != nil {
			return "", err
		}
		for _, b := range page.blobs {
			found := convertBlob(b)
			if found.Key != obj.Key {
				return "", origin.ErrChanged
			}
			if id := valueOf(b.VersionID); found.Version == obj.Version && found.Size == obj.Size && id != "" {
				return id, nil
			}
		}
		if page.next == "" {
			return "", origin.ErrChanged
		}
		if at, err = at.advance(page.next); err != nil {
			return "", err
		}
	}
}
