"""Each job and request reaches one worker, or its caller learns otherwise."""
