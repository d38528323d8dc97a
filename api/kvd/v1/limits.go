package kvdv1

// MaxGetManyKeys is the largest number of keys in a GetManyRequest.
const MaxGetManyKeys = 1024
