package s3test

import (
	"encoding/base64"
	"fmt"
	"hash/crc32"
	"net/http"
	"strings"
	"time"
)

// This file has the rules of AWS that depend on the kind of a bucket and on its region. They are taken
// from the comments in AWS's SDK for Go, and from botocore's handling of redirects.

// DirectoryBucket is a name that makes a bucket a directory bucket, as any name with its suffix does.
// Such a bucket lists out of order and only whole directories, and has no tags, versions or MD5 hashes.
const DirectoryBucket = "bucket--use1-az4" + directorySuffix

const directorySuffix = "--x-s3"

func isDirectoryBucket(name string) bool { return strings.HasSuffix(name, directorySuffix) }

// applyRules answers a request that the kind or the region of its bucket decides, and reports whether
// it has done so.
func applyRules(w http.ResponseWriter, r *http.Request, bucket, key string, faults Faults) bool {
	if faults.Region != "" && !strings.Contains(r.Header.Get("Authorization"), "/"+faults.Region+"/") {
		if r.Method == http.MethodHead && key == "" {
			w.Header().Set("X-Amz-Bucket-Region", faults.Region)
		}
		writeError(w, http.StatusBadRequest, "IllegalLocationConstraintException")
		return true
	}
	if !isDirectoryBucket(bucket) {
		return false
	}
	query := r.URL.Query()
	switch prefix := query.Get("prefix"); {
	case query.Has("session"):
		serveSession(w)
	case needsGeneralPurposeBucket(r):
		notImplemented.send(w)
	case prefix != "" && !strings.HasSuffix(prefix, "/"):
		invalidRequest.send(w)
	default:
		return false
	}
	return true
}

func needsGeneralPurposeBucket(r *http.Request) bool {
	for _, parameter := range []string{"start-after", "tagging", "versionId", "versioning", "versions"} {
		if r.URL.Query().Has(parameter) {
			return true
		}
	}
	for _, header := range []string{"Content-Md5", taggingHeader, "X-Amz-Website-Redirect-Location"} {
		if r.Header.Get(header) != "" {
			return true
		}
	}
	return false
}

// serveSession answers CreateSession, from which SDKs get the credentials for a directory bucket.
func serveSession(w http.ResponseWriter) {
	fmt.Fprintf(w, "<CreateSessionResult><Credentials><AccessKeyId>session</AccessKeyId>"+
		"<SecretAccessKey>session</SecretAccessKey><SessionToken>session</SessionToken>"+
		"<Expiration>%s</Expiration></Credentials></CreateSessionResult>",
		time.Now().Add(5*time.Minute).UTC().Format(time.RFC3339))
}

// addCopy adds a copied part to an upload, and returns the response.
func (u *upload) addCopy(number int, part Object) reply {
	u.parts[number] = part
	result := `<ETag>"` + part.ETag + `"</ETag>`
	if u.checksums != nil {
		hash := crc32.NewIEEE()
		_ = part.WriteRange(hash, 0, part.Size) // a hash takes all bytes
		u.checksums[number] = base64.StdEncoding.EncodeToString(hash.Sum(nil))
		result += "<ChecksumCRC32>" + u.checksums[number] + "</ChecksumCRC32>"
	}
	return reply{status: http.StatusOK, body: "<CopyPartResult>" + result + "</CopyPartResult>"}
}
