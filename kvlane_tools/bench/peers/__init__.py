"""The products that kvlane is compared with, each with the fastest client we could write."""
