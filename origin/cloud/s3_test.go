package cloud

import (
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	neturl "net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// objectAttributes returns the attributes that all object stores keep, and more headers.
func objectAttributes(headers map[string]string) layout.Attributes {
	a := layout.Attributes{
		ContentType: "text/csv",
		Metadata:    map[string]string{"step": "1"},
		Headers: map[string]string{
			layout.CacheControl:       "no-cache",
			layout.ContentDisposition: "inline",
			layout.ContentEncoding:    "gzip",
			layout.ContentLanguage:    "de",
		},
	}
	maps.Copy(a.Headers, headers)
	return a
}

var s3Attributes = objectAttributes(map[string]string{
	layout.StorageClass:  "REDUCED_REDUNDANCY",
	layout.Tagging:       "a%20b=c%2Bd&team=vision",
	layout.Expires:       "Wed, 21 Oct 2099 07:28:00 GMT",
	layout.Encryption:    "aws:kms",
	layout.EncryptionKey: "arn:aws:kms:key",
})

// startSignedS3 returns the URL of an empty bucket, with a query, and sets up credentials for it.
func startSignedS3(t *testing.T, faults s3test.Faults) (url string, _ *s3test.Server, _ *s3test.Memory) {
	server, bucket := startWritableS3(t)
	server.SetFaults(faults)
	t.Setenv("AWS_ACCESS_KEY_ID", secret)
	t.Setenv("AWS_SECRET_ACCESS_KEY", secret)
	return "s3://bucket?endpoint=" + server.URL, server, bucket
}

func TestS3(t *testing.T) {
	noConditions := map[string]string{"conditions": "the store has none"}
	for name, c := range map[string]struct {
		faults     s3test.Faults
		parameters string
		versioned  bool
		defects    map[string]string
	}{
		"default":             {},
		"unsorted":            {faults: s3test.Faults{Unordered: true}},
		"conditions ignored":  {faults: s3test.Faults{IgnoreConditions: true}, defects: noConditions},
		"conditions rejected": {faults: s3test.Faults{RejectConditions: true}, defects: noConditions},
		"versioned, encrypted and paid": {
			faults:     s3test.Faults{RequesterPays: true, Encryption: "aws:kms"},
			parameters: "&requester_pays=true&sse=aws:kms",
			versioned:  true,
		},
	} {
		t.Run(name, func(t *testing.T) {
			if name != "default" && name != "conditions ignored" {
				testutil.Slow(t)
			}
			c.faults.AccessKey = secret
			url, server, bucket := startSignedS3(t, c.faults)
			s := memorySubject(bucket, c.versioned)
			s.url = url + c.parameters
			s.missingURL = "s3://none?endpoint=" + server.URL + c.parameters
			s.deniedURL = server.BucketURL("bucket")
			s.unreachableURL = "s3://bucket?endpoint=http://127.0.0.1:1"
			s.defects = c.defects
			s.variant = name != "default" && !c.faults.Unordered
			conform(t, s)
			require.Empty(t, bucket.Uploads())
		})
	}
}

// memorySubject returns a subject without URLs.
func memorySubject(bucket *s3test.Memory, versioned bool) subject {
	s := subject{
		put: func(key string, data []byte, a layout.Attributes) error {
			header := http.Header{}
			if a.ContentType != "" {
				header.Set("Content-Type", a.ContentType)
			}
			for name, value := range a.Metadata {
				header.Set("X-Amz-Meta-"+name, value)
			}
			for name, value := range a.Headers {
				header.Set(name, value)
			}
			bucket.PutWithHeader(key, data, header)
			return nil
		},
		remove: func(key string) error {
			bucket.Delete(key)
			return nil
		},
		archive: func(key string) error {
			obj, _ := bucket.Get(key)
			bucket.PutWithHeader(key, obj.Bytes(), http.Header{layout.StorageClass: {"GLACIER"}})
			return nil
		},
		attributes: s3Attributes,
		versioned:  versioned,
	}
	if versioned {
		bucket.KeepVersions()
		s.expire = func(key string) error {
			bucket.Expire(key)
			return nil
		}
	}
	return s
}

// An api that only reads must not need more code.
func TestReadOnlyAPI(t *testing.T) {
	url, _, bucket := startSignedS3(t, s3test.Faults{})
	s3Scheme := schemes["s3"]
	defer func() { schemes["s3"] = s3Scheme }()
	readOnly := bucketStore(func(query neturl.Values, a Access) (func(string) api, error) {
		connect, err := newS3(query, a)
		return func(bucket string) api { return struct{ api }{connect(bucket)} }, err
	})
	schemes["s3"] = scheme{resolveS3, readOnly}
	s := memorySubject(bucket, false)
	s.url = url
	s.readOnly = true
	s.attributes = objectAttributes(nil)
	conform(t, s)
}

func TestS3ErrorsNameTheCause(t *testing.T) {
	for _, c := range []struct {
		status        int
		code, message string
		class         error
		cause         string
	}{
		{status: 403, code: "InvalidAccessKeyId", class: origin.ErrDenied, cause: "credentials"},
		{status: 400, code: "ExpiredToken", class: origin.ErrDenied, cause: "credentials"},
		{status: 403, code: "AccessDenied", class: origin.ErrDenied, cause: "requester_pays=true"},
		{
			status:  403,
			code:    "AccessDenied",
			message: "not authorized to perform: kms:Decrypt",
			class:   origin.ErrDenied,
			cause:   "KMS key",
		},
		{status: 400, code: "KMS.DisabledException", class: origin.ErrMisconfigured, cause: "KMS key"},
		{status: 404, code: "kms:KeyNotFound", class: origin.ErrMisconfigured, cause: "KMS key"},
		{status: 400, code: "KMS.ThrottlingException", class: origin.ErrOverloaded, cause: "quota"},
		{
			status:  400,
			code:    "InvalidRequest",
			message: "The object was stored using a form of encryption",
			class:   origin.ErrMisconfigured,
			cause:   "SSE-C",
		},
		{status: 403, code: "RequestTimeTooSkewed", class: origin.ErrMisconfigured, cause: "clock"},
		{status: 403, code: "InvalidObjectState", class: origin.ErrArchived, cause: "restore"},
		{status: 501, code: "NotImplemented", class: origin.ErrMisconfigured, cause: "does not implement"},
	} {
		t.Run(c.code, func(t *testing.T) {
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				w.WriteHeader(c.status)
				fmt.Fprintf(w, "<Error><Code>%s</Code><Message>%s %s</Message></Error>", c.code, c.message, secret)
			}))
			defer server.Close()
			useEndpoint(t, server)
			d := openDriver(t, "s3")
			_, _, readErr := d.Read(t.Context(), origin.Range{Key: "key", Length: 1})
			_, listErr := d.List(t.Context(), origin.Query{})
			errs := []error{readErr, listErr}
			if c.status != 404 && c.class != origin.ErrArchived { // S3 gives neither in answer to HEAD
				_, statErr := d.Stat(t.Context(), "key")
				errs = append(errs, statErr)
			}
			for _, err := range errs {
				require.ErrorIs(t, err, c.class)
				require.ErrorContains(t, err, c.cause)
				require.NotContains(t, err.Error(), secret)
				require.Equal(t, c.cause == "credentials", strings.Contains(err.Error(), "credentials"), err)
			}
		})
	}
}

func TestS3Encryption(t *testing.T) {
	url, _, bucket := startSignedS3(t, s3test.Faults{Encryption: "aws:kms"})
	require.ErrorContains(t, openWritable(t, url).CheckWritable(t.Context()), "sse=aws:kms")
	for i, c := range []struct{ parameters, algorithm, key, wantKey string }{
		{parameters: "&sse=aws:kms", algorithm: "AES256", wantKey: ""},
		{parameters: "&sse=aws:kms", algorithm: "aws:kms", key: "theirs", wantKey: "theirs"},
		{parameters: "&sse_kms_key_id=ours", algorithm: "aws:kms", key: "theirs", wantKey: "ours"},
	} {
		w := origin.Write{Key: fmt.Sprint(i), ID: "id", Headers: map[string]string{layout.Encryption: c.algorithm}}
		if c.key != "" {
			w.Headers[layout.EncryptionKey] = c.key
		}
		_, err := openWritable(t, url+c.parameters).Put(t.Context(), w, nil)
		require.NoError(t, err)
		obj, _ := bucket.Get("runs/" + w.Key)
		require.Equal(t, c.wantKey, obj.Header.Get(layout.EncryptionKey))
	}
}

func TestS3RejectsConditions(t *testing.T) {
	url, server, _ := startSignedS3(t, s3test.Faults{RejectConditions: true})
	o := openWritable(t, url)
	dropped := 0
	for _, key := range []string{"a", "b", "c"} {
		_, err := o.Put(t.Context(), origin.Write{Key: key, ID: "id", ConditionDropped: func() { dropped++ }}, nil)
		require.NoError(t, err)
	}
	require.Equal(t, 3, dropped)
	require.EqualValues(t, 4, server.Counts().Puts, "only the first write tries a condition")
}

func TestS3VersionPermissions(t *testing.T) {
	ctx := t.Context()
	url, server, bucket := startSignedS3(t, s3test.Faults{})
	bucket.KeepVersions()
	f := fixture{t: t}
	o := open(t, url, "")
	bucket.Put("key", []byte(content))
	first := f.listed(o, "key")
	for i := range 2 * versionPageSize {
		bucket.Put("key", fmt.Append(nil, i))
	}
	for parameter, c := range map[string]struct {
		permission string
		readErr    error
	}{
		"versioning": {"s3:GetBucketVersioning", nil},
		"versions":   {"s3:ListBucketVersions", origin.ErrHistoryDenied},
		"versionId":  {"s3:GetObjectVersion", origin.ErrDenied},
	} {
		server.SetFaults(s3test.Faults{DenyParameter: parameter})
		o := open(t, url, "") // one that has never had the permission
		_, err := o.KeepsVersions(ctx, "")
		require.ErrorContains(t, err, c.permission)
		require.NotContains(t, err.Error(), "changed")
		got, err := f.readNoncurrent(o, first)
		require.ErrorIs(t, err, c.readErr)
		if err == nil {
			require.Equal(t, content, got)
		} else {
			require.ErrorContains(t, err, c.permission)
		}
	}
}
