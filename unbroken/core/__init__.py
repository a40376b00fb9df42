"""What all other packages build on, by subject. None of it imports torch."""
