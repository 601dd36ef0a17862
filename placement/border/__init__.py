"""The former name of the package `inputs`, kept so that old pickles can still find two classes under this name."""
