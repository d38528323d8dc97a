package cloud

import (
	"bytes"
	"context"
	"encoding/xml"
	"errors"
	"io"
	"io/fs"
	"net/http"
	"os"
	"regexp"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/feature/ec2/imds"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go"
)

// The buckets of a store can be in different regions. The SDK for Go does not follow S3's redirects
// to them, so the driver does that as boto3 does: it takes only the region from the response, and
// never an address.

const regionHeader = "X-Amz-Bucket-Region"

var validRegion = regexp.MustCompile(`^[A-Za-z0-9-]{1,63}$`)

// instanceRegionTimeout is as in the AWS CLI. A container on EC2 may be cut off from the metadata service.
const instanceRegionTimeout = time.Second

// instanceRegion returns the region of the EC2 instance, or "". Like the AWS CLI, the driver uses it if no
// region is configured. Redirects are no substitute: they do not lead to a directory bucket, or from the
// commercial regions to others, such as GovCloud.
func instanceRegion(metadata *imds.Client) string {
	ctx, cancel := context.WithTimeout(context.Background(), instanceRegionTimeout)
	defer cancel()
	out, err := metadata.GetRegion(ctx, nil)
	if err != nil || !validRegion.MatchString(out.Region) {
		return ""
	}
	return out.Region
}

// isEC2 reports whether the firmware or the hypervisor identifies this host as an EC2 instance. Other hosts
// would wait for a metadata service that does not exist.
func isEC2() bool { return describesEC2(os.DirFS("/sys")) }

func describesEC2(sys fs.FS) bool {
	vendor, _ := fs.ReadFile(sys, "devices/virtual/dmi/id/sys_vendor") // a missing file means no
	xenID, _ := fs.ReadFile(sys, "hypervisor/uuid")
	return bytes.HasPrefix(vendor, []byte("Amazon EC2")) || bytes.HasPrefix(xenID, []byte("ec2"))
}

// do runs a request and converts its error. If the bucket turns out to be in another region, do
// switches to it.
func (b *s3Bucket) do(ctx context.Context, request func(*s3.Client) error) error {
	client := b.client.Load()
	err := request(client)
	if err == nil {
		return nil
	}
	region := b.redirectedRegion(ctx, client, err)
	if validRegion.MatchString(region) && region != client.Options().Region {
		client = s3.New(client.Options(), func(o *s3.Options) { o.Region = region })
		b.client.Store(client)
		err = request(client)
	}
	return b.convertError(err)
}

// callS3 runs an operation of the SDK with [s3Bucket.do]. The input may be sent twice, so it must have no body.
func callS3[In, Out any](
	ctx context.Context, b *s3Bucket,
	op func(*s3.Client, context.Context, In, ...func(*s3.Options)) (Out, error), in In,
) (out Out, err error) {
	err = b.do(ctx, func(c *s3.Client) (err error) {
		out, err = op(c, ctx, in)
		return err
	})
	return out, err
}

// redirectedRegion returns the region to which an error of the SDK refers a request, or "".
func (b *s3Bucket) redirectedRegion(ctx context.Context, client *s3.Client, err error) string {
	status, region := statusAndRegion(err)
	isRedirect := status == http.StatusMovedPermanently || status == http.StatusFound ||
		status == http.StatusTemporaryRedirect
	switch {
	case region != "" && (isRedirect || status == http.StatusBadRequest):
		return region
	case !isRedirect && !isInOptInRegion(err):
		return ""
	}
	out, err := client.HeadBucket(ctx, &s3.HeadBucketInput{Bucket: &b.name})
	if err == nil {
		return aws.ToString(out.BucketRegion)
	}
	_, region = statusAndRegion(err) // even a denial names it
	return region
}

// isInOptInRegion reports whether an error means that the bucket is in a region to which an account must
// opt in, such as af-south-1. S3 does not redirect to those.
func isInOptInRegion(err error) bool {
	e, ok := errors.AsType[smithy.APIError](err)
	return ok && e.ErrorCode() == "IllegalLocationConstraintException"
}

func statusAndRegion(err error) (status int, region string) {
	e, ok := errors.AsType[*awshttp.ResponseError](err)
	if !ok || e.Response == nil || e.Response.Response == nil {
		return 0, ""
	}
	return e.HTTPStatusCode(), e.Response.Header.Get(regionHeader)
}

// A regionClient copies the region that the body of an error names into its header, because the SDK
// discards that element.
type regionClient struct{ next s3.HTTPClient }

func (c regionClient) Do(req *http.Request) (*http.Response, error) {
	resp, err := c.next.Do(req)
	if err != nil || resp.StatusCode != http.StatusBadRequest || resp.Header.Get(regionHeader) != "" {
		return resp, err
	}
	body, _ := io.ReadAll(resp.Body) // the status is enough
	_ = resp.Body.Close()
	resp.Body = io.NopCloser(bytes.NewReader(body))
	var document struct{ Region string }
	if xml.Unmarshal(body, &document) == nil {
		resp.Header.Set(regionHeader, document.Region)
	}
	return resp, nil
}
