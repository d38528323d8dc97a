package calls

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/credentials"
	"github.com/aws/aws-sdk-go-v2/feature/s3/transfermanager"
	transfertypes "github.com/aws/aws-sdk-go-v2/feature/s3/transfermanager/types"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/daemon"
)

const (
	region = "us-east-1"
	// maxDeletedObjects is the most objects that S3 deletes in one request.
	maxDeletedObjects = 1000
)

// startGateway returns a client of one namespace of kvd-s3.
func startGateway(ctx context.Context, bed *testbed, namespace string) (tool, error) {
	gateway, err := bed.Serve(ctx, "kvd-s3", bed.Program("kvd-s3"), func(host, port string) []string {
		return []string{"--listen", net.JoinHostPort(host, port)}
	})
	if err != nil {
		return nil, err
	}
	// Without a token, these are the credentials whose signatures kvd-s3 verifies.
	return newS3Tool("http://"+gateway.Addresses[0], "kvd", "kvd-no-secret", namespace, "").run, nil
}

func startGatewayToBucket(ctx context.Context, bed *testbed) (kvd, baseline tool, err error) {
	const namespace = "runs"
	err = harness.RunQuietly(ctx, bed.Program("kvctl"), "namespace", "create", namespace, "--origin", rootURL,
		"--writable")
	if err != nil {
		return nil, nil, err
	}
	kvd, err = startGateway(ctx, bed, namespace)
	return kvd, newS3Tool(bed.bucket.URL, harness.MinIOKey, harness.MinIOKey, harness.Bucket, rootPrefix).run, err
}

func startGatewayAndMinIO(ctx context.Context, bed *testbed) (kvd, baseline tool, err error) {
	if kvd, err = startGateway(ctx, bed, "default"); err != nil {
		return nil, nil, err
	}
	servers, err := bed.StartMinIO(ctx)
	if err != nil {
		return nil, nil, err
	}
	minio := newS3Tool("http://"+servers.Addresses[0], harness.MinIOKey, harness.MinIOKey, harness.Bucket, "")
	return kvd, minio.run, daemon.WaitReady(ctx, "MinIO", nil, func(ctx context.Context) error {
		_, err := minio.client.CreateBucket(ctx, &s3.CreateBucketInput{Bucket: minio.bucket})
		return err
	})
}

// s3Tool uses AWS's SDK for Go, and its transfer manager for the contents of files.
type s3Tool struct {
	client    *s3.Client
	transfers *transfermanager.Client
	bucket    *string
	prefix    string
}

func newS3Tool(endpoint, accessKey, secretKey, bucket, prefix string) s3Tool {
	client := s3.New(s3.Options{
		Region:       region,
		BaseEndpoint: &endpoint,
		UsePathStyle: true,
		Credentials:  credentials.NewStaticCredentialsProvider(accessKey, secretKey, ""),
		HTTPClient:   &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: concurrency}},

		DisableLogOutputChecksumValidationSkipped: true,
	})
	// By default it would download the parts of the upload, of which another program's object may have only one.
	inRanges := func(o *transfermanager.Options) { o.GetObjectType = transfertypes.GetObjectRanges }
	return s3Tool{client: client, transfers: transfermanager.New(client, inRanges), bucket: &bucket, prefix: prefix}
}

func (t s3Tool) key(dir, name string) *string { return aws.String(t.prefix + dir + name) }

func (t s3Tool) run(ctx context.Context, j job) error {
	switch j.Call {
	case callStat:
		return j.forEach(func(name string) error {
			head, err := t.client.HeadObject(ctx, &s3.HeadObjectInput{Bucket: t.bucket, Key: t.key(j.Dir, name)})
			if err != nil {
				return err
			}
			return j.checkSize(aws.ToInt64(head.ContentLength))
		})
	case callList:
		_, err := t.list(ctx, j)
		return err
	case callRead:
		return j.forEach(func(name string) error { return t.read(ctx, j, name) })
	case callWrite:
		return j.forEach(func(name string) error { return t.write(ctx, j, name) })
	case callCopy:
		return j.forEach(func(name string) error { return t.copy(ctx, j, name) })
	case callRename:
		return j.forEach(func(name string) error {
			if err := t.copy(ctx, j, name); err != nil {
				return err
			}
			return t.delete(ctx, j, name)
		})
	case callDelete:
		if j.isSingle() {
			return t.delete(ctx, j, j.Names[0])
		}
		return t.deleteDir(ctx, j)
	}
	return fmt.Errorf("%s: %w", j.Call, errors.ErrUnsupported)
}

func (t s3Tool) list(ctx context.Context, j job) (objects []types.ObjectIdentifier, err error) {
	pages := s3.NewListObjectsV2Paginator(t.client, &s3.ListObjectsV2Input{Bucket: t.bucket, Prefix: t.key(j.Dir, "")})
	for pages.HasMorePages() {
		page, err := pages.NextPage(ctx)
		if err != nil {
			return nil, err
		}
		for _, object := range page.Contents {
			objects = append(objects, types.ObjectIdentifier{Key: object.Key})
		}
	}
	return objects, j.checkCount(len(objects))
}

func (t s3Tool) read(ctx context.Context, j job, name string) error {
	buf := transfertypes.NewWriteAtBuffer(make([]byte, 0, j.Size))
	input := &transfermanager.DownloadObjectInput{Bucket: t.bucket, Key: t.key(j.Dir, name), WriterAt: buf}
	if _, err := t.transfers.DownloadObject(ctx, input); err != nil {
		return err
	}
	return j.checkSize(int64(len(buf.Bytes())))
}

func (t s3Tool) write(ctx context.Context, j job, name string) error {
	file, err := os.Open(filepath.Join(j.Local, name))
	if err != nil {
		return err
	}
	defer file.Close()
	key := t.key(j.Dir, name)
	if j.Size <= smallSize { // the transfer manager would allocate a whole part
		_, err = t.client.PutObject(ctx, &s3.PutObjectInput{Bucket: t.bucket, Key: key, Body: file})
	} else {
		_, err = t.transfers.UploadObject(ctx, &transfermanager.UploadObjectInput{Bucket: t.bucket, Key: key, Body: file})
	}
	return err
}

func (t s3Tool) copy(ctx context.Context, j job, name string) error {
	source := *t.bucket + "/" + *t.key(j.Dir, name)
	input := &s3.CopyObjectInput{Bucket: t.bucket, Key: t.key(j.Target, name), CopySource: &source}
	_, err := t.client.CopyObject(ctx, input)
	return err
}

func (t s3Tool) delete(ctx context.Context, j job, name string) error {
	_, err := t.client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: t.bucket, Key: t.key(j.Dir, name)})
	return err
}

func (t s3Tool) deleteDir(ctx context.Context, j job) error {
	objects, err := t.list(ctx, j)
	if err != nil {
		return err
	}
	for batch := range slices.Chunk(objects, maxDeletedObjects) {
		input := &s3.DeleteObjectsInput{Bucket: t.bucket, Delete: &types.Delete{Objects: batch}}
		if _, err := t.client.DeleteObjects(ctx, input); err != nil {
			return err
		}
	}
	return nil
}
