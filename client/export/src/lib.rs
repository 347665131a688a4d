//! The rules about all hosts of a volume, whichever protocol they speak.
