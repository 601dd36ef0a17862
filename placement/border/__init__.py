"""The former name of the package `inputs`. It remains because pickles name two classes by these modules."""
