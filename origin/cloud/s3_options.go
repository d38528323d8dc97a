package cloud

import (
	"errors"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/storage/layout"
)

const payerHeader = "X-Amz-Request-Payer"

// s3Options are the parameters of an s3:// URL.
type s3Options struct {
	endpoint, profile, region string
	addressingStyle           string // empty if the profile decides
	anonymous, requesterPays  bool
	encryption, encryptionKey string // values of the headers of these names in package layout
}

func parseS3Options(query url.Values) (s3Options, error) {
	o := s3Options{
		endpoint:      query.Get("endpoint"),
		profile:       query.Get("profile"),
		region:        query.Get("region"),
		encryption:    query.Get("sse"),
		encryptionKey: query.Get("sse_kms_key_id"),
	}
	err := checkParameters(query,
		"anonymous", "endpoint", "profile", "region", "requester_pays", "sse", "sse_kms_key_id", "use_path_style")
	if err != nil {
		return o, err
	}
	if o.anonymous, err = boolParameter(query, "anonymous", false); err != nil {
		return o, err
	}
	switch usePathStyle, err := boolParameter(query, "use_path_style", false); {
	case err != nil:
		return o, err
	case usePathStyle:
		o.addressingStyle = pathStyle
	case query.Has("use_path_style"):
		o.addressingStyle = virtualStyle
	}
	if o.requesterPays, err = boolParameter(query, "requester_pays", false); err != nil {
		return o, err
	}
	if o.encryption == "" && o.encryptionKey != "" {
		o.encryption = "aws:kms"
	}
	return o, o.validate()
}

func (o s3Options) validate() error {
	if _, err := parseEndpoint(o.endpoint); err != nil && o.endpoint != "" {
		return err
	}
	switch {
	case o.requesterPays && o.anonymous:
		return errors.New("an anonymous requester cannot pay; remove either requester_pays or anonymous")
	case !slices.Contains([]string{"", "AES256", "aws:kms", "aws:kms:dsse"}, o.encryption):
		return errors.New("the parameter sse must be AES256, aws:kms or aws:kms:dsse")
	case o.encryptionKey != "" && !strings.HasPrefix(o.encryption, "aws:kms"):
		return errors.New("the parameter sse_kms_key_id needs sse=aws:kms or sse=aws:kms:dsse")
	case !isPrintable(o.encryptionKey):
		return errors.New("the parameter sse_kms_key_id must be a key's ID, alias or ARN")
	}
	return nil
}

// encrypted returns a copy of a write's headers with the store's encryption settings. Those take
// precedence, because a write that the bucket's policy denies would block the upload queue.
func (o s3Options) encrypted(requested map[string]string) map[string]string {
	headers := map[string]string{}
	maps.Copy(headers, requested)
	if o.encryption != "" && o.encryption != requested[layout.Encryption] {
		headers[layout.Encryption] = o.encryption
		delete(headers, layout.EncryptionKey)
		delete(headers, layout.EncryptionContext)
		delete(headers, layout.BucketKey)
	}
	if o.encryptionKey != "" {
		headers[layout.EncryptionKey] = o.encryptionKey
	}
	return headers
}
